"""Finds the processes that workers have started, including those that left their session or lost their parent.

The launcher adopts orphaned processes (PR_SET_CHILD_SUBREAPER). Every worker also has the variable `MARK` in its
environment, and its descendants inherit it.

The launcher also runs this file as a script, called the guard. If the launcher is killed, the guard kills all marked
processes. The script runs without site packages, so this file must import only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Collection, Iterable, Mapping

MARK = "PARAMSERVER_WORKER_MARK"
"""The variable that marks a worker's processes. Its value is `LAUNCHER_ID:LOCAL_RANK`, with a random launcher id."""

Table = Mapping[int, tuple[int, int, bool]]
"""Maps each process id to the parent's id, the session id, and whether the process is still running."""


def table() -> Table:
    """Read all processes of this machine from /proc."""
    found = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb", buffering=0) as file:
            fields = file.read(4096).rpartition(b")")[2].split()
            state, parent, _, session = fields[:4]
            # A process whose main thread has exited appears as a zombie, but its other threads may still hold its files
            # open. Field 17 is the number of threads.
            found[int(name)] = int(parent), int(session), state != b"Z" or int(fields[17]) > 1
    return found


def mark_of(pid: int) -> str:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/environ", "rb") as file:
        return os.fsdecode((b"\0" + file.read()).partition(f"\0{MARK}=".encode())[2].partition(b"\0")[0])
    return ""


def below(processes: Table, roots: Collection[int]) -> set[int]:
    """Return the processes among `roots` and their descendants that are still running."""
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
    """Wait for the launcher to exit, and clean up if it was killed.

    A launcher that exits normally first writes one byte to the guard's standard input.
    """
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    if os.read(0, 1):
        return
    killed: set[int] = set()
    while True:  # repeat, because a process may fork between the scan and the signal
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
