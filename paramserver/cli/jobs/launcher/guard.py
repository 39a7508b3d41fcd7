"""Implements the guard, a helper process that kills the workers and their descendants if the launcher is killed.

Every worker has the variable `MARK` in its environment, and its descendants inherit it. The mark identifies them even
after they have left their session or lost their parent. The guard runs without site packages.
"""

from __future__ import annotations

import contextlib
import os
import signal

from paramserver.processes import tree

MARK = "PARAMSERVER_WORKER_MARK"
"""The variable that marks a worker's processes. Its value is `LAUNCHER_ID:LOCAL_RANK`, with a random launcher id."""


def mark_of(pid: int) -> str:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/environ", "rb") as file:
        return os.fsdecode((b"\0" + file.read()).partition(f"\0{MARK}=".encode())[2].partition(b"\0")[0])
    return ""


def main(launch: str, directory: str, message: str) -> None:
    """Wait for the launcher to exit, and clean up if it was killed.

    A launcher that exits normally first writes one byte to the guard's standard input.
    """
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    if os.read(0, 1):
        return
    killed: set[int] = set()
    while True:  # repeat, because a process may fork between the scan and the signal
        processes = tree.table()
        marked = {pid for pid in processes if mark_of(pid).startswith(f"{launch}:")}
        if not (new := tree.running(processes, marked) - killed):
            break
        tree.send(new, signal.SIGKILL)
        killed |= new
    import shutil

    shutil.rmtree(directory, ignore_errors=True)
    with contextlib.suppress(OSError):
        os.write(2, os.fsencode(f"{message}\n"))
