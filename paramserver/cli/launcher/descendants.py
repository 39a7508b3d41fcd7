"""Finds the processes that workers have started, including those that left their session or lost their parent.

The launcher adopts orphans (PR_SET_CHILD_SUBREAPER), and every worker has `MARK` in its environment. Run as a script,
this file is the guard that kills the marked processes if the launcher is killed, so it imports nothing of ours.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Collection, Iterable, Mapping

MARK = "PARAMSERVER_WORKER_MARK"
"""Its value is the launcher's random id, a colon, and the worker's local rank."""

Table = Mapping[int, tuple[int, int, bool]]
"""By process id: the parent, the session, and whether the process is still running."""


def table() -> Table:
    found = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb", buffering=0) as file:
            fields = file.read(4096).rpartition(b")")[2].split()
            state, parent, _, session = fields[:4]
            # A process whose main thread has exited shows as a zombie while its other threads still hold its files.
            found[int(name)] = int(parent), int(session), state != b"Z" or int(fields[17]) > 1
    return found


def mark_of(pid: int) -> str:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/environ", "rb") as file:
        return os.fsdecode((b"\0" + file.read()).partition(f"\0{MARK}=".encode())[2].partition(b"\0")[0])
    return ""


def below(processes: Table, roots: Collection[int]) -> set[int]:
    """The running processes among the roots and their descendants."""
    found, generation = set(roots), set(roots)
    while generation:
        generation = {pid for pid, (parent, _, _) in processes.items() if parent in generation} - found
        found |= generation
    return {pid for pid in found if pid in processes and processes[pid][2]}


def send(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _guard(launch: str, directory: str, message: str) -> None:
    """Wait for the launcher to exit. It writes a byte first unless it was killed."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    if os.read(0, 1):
        return
    killed: set[int] = set()
    while True:  # a process may fork between the search and the signal
        processes = table()
        marked = {pid for pid in processes if mark_of(pid).startswith(f"{launch}:")}
        if not (new := below(processes, marked) - killed):
            break
        send(new, signal.SIGKILL)
        killed |= new
    import shutil

    shutil.rmtree(directory, ignore_errors=True)
    with contextlib.suppress(OSError):
        os.write(2, os.fsencode(f"{message}\n"))


if __name__ == "__main__":
    _guard(*sys.argv[1:])
