"""Implements timeouts that do not count time spent waiting for a CPU.

Tests, demos and chaos runs may share a busy machine, where one second of work can take a minute. A `Patience` therefore
subtracts the time that threads of this process and its descendants spent in the kernel's run queue. For example, if 1 s
passes and the threads were queued for 0.8 s in total, only 0.2 s counts.

A deadlocked process does not wait for a CPU, so it still times out on schedule.
"""

from __future__ import annotations

import contextlib
import os
import time

LOOK_S = 0.25
"""The interval between reads of the scheduler statistics, which are costly with hundreds of threads."""
LEAST = 0.02
"""The fraction of elapsed time that always counts, so that every timeout eventually expires."""


class Patience:
    """A timeout that starts when it is created. `left_s` is the remaining time."""

    def __init__(self, seconds: float) -> None:
        self.left_s = seconds
        self._at_s = time.monotonic()
        self._queued_s = queued_s()

    @property
    def over(self) -> bool:
        """Whether the timeout has expired. Poll this repeatedly while waiting."""
        passed_s = time.monotonic() - self._at_s
        if passed_s >= min(LOOK_S, self.left_s):
            queued = queued_s()
            more = sum(since - self._queued_s.get(thread, 0.0) for thread, since in queued.items())
            self.left_s -= max(passed_s - more, LEAST * passed_s)
            self._at_s += passed_s
            self._queued_s = queued
        return self.left_s <= 0


def queued_s() -> dict[str, float]:
    """Return the total run-queue time of each thread of this process and its descendants.

    The result is empty if the kernel does not provide scheduler statistics.
    """
    found, processes = {}, [str(os.getpid())]
    for process in processes:
        try:
            threads = os.listdir(f"/proc/{process}/task")
        except OSError:  # The process has exited.
            continue
        for thread in threads:
            place = f"/proc/{process}/task/{thread}"
            with contextlib.suppress(OSError, IndexError):
                found[thread] = int(_words(f"{place}/schedstat")[1]) / 1e9
                processes += _words(f"{place}/children")
    return found


def _words(path: str) -> list[str]:
    """Return the words of a short file. This avoids file objects, because hundreds of files are read per poll."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, 4096).decode().split()
    finally:
        os.close(descriptor)
