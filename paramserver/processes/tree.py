"""Finds, adopts and signals the descendants of a process, for `paramserver launch` and `paramserver lock`.

Their helper processes run without site packages, so this module imports only the standard library.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_libc = ctypes.CDLL(None)


class Entry(NamedTuple):
    parent: int
    group: int
    session: int
    running: bool


Table = Mapping[int, Entry]


def table() -> Table:
    """Read all processes of this machine from /proc, by process ID. Outside Linux, the table is empty."""
    found = {}
    for name in filter(str.isdigit, os.listdir("/proc")) if sys.platform == "linux" else ():
        with contextlib.suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb", buffering=0) as file:
            fields = file.read(4096).rpartition(b")")[2].split()
            parent, group, session = map(int, fields[1:4])
            # A process whose main thread has exited appears as a zombie, but its other threads may still hold its files
            # open. Field 17 is the number of threads.
            found[int(name)] = Entry(parent, group, session, fields[0] != b"Z" or int(fields[17]) > 1)
    return found


def descendants(processes: Table, roots: Collection[int]) -> set[int]:
    """Return the descendants of `roots`, including zombies."""
    found: set[int] = set()
    while roots := {pid for pid, entry in processes.items() if entry.parent in roots} - found:
        found.update(roots)
    return found


def running(processes: Table, roots: Collection[int]) -> set[int]:
    """Return the processes among `roots` and their descendants that are still running."""
    return {pid for pid in (*roots, *descendants(processes, roots)) if pid in processes and processes[pid].running}


def send(targets: Iterable[int], number: int) -> None:
    """Send a signal to each target that still exists. A negative target is a process group."""
    for target in targets:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(target, number)


def adopt_orphans(enabled: bool) -> bool:
    """Set whether orphaned descendants become children of this process. Return False if the system forbids it."""
    return not _libc.prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(enabled), 0, 0, 0)


def exit_with(parent: int) -> None:
    """Make the kernel kill this process when its parent exits. Exit now if that has already happened."""
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)


def helper_command(module: str, *arguments: str) -> list[str]:
    """Return a command that calls `main(*arguments)` of one of our modules, without the user's Python settings."""
    root = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
    code = f"import sys; sys.path.append({root!a}); from {module} import main; main(*sys.argv[1:])"
    return [sys.executable, "-I", "-S", "-B", "-c", code, *arguments]
