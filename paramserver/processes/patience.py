"""How long to wait for something, in seconds of a machine that has nothing else to do.

A test, the demo and the chaos runs share their machine with others. What takes one second there may take a minute, and
is no hang. So a wait counts only the time in which nobody was kept from running: of each moment that part is left out
which threads of this process, and of all that it started, spent in the queue for a core. What truly hangs does not
queue, and runs into its limit on time. Must not know: what is waited for.
"""

from __future__ import annotations

import contextlib
import os
import time

LOOK_S = 0.25
"""How often to ask the kernel: there may be hundreds of threads."""
LEAST = 0.02
"""Of each moment this part always counts, so that every wait ends."""


class Patience:
    """Begins when it is made. `left_s`: of its seconds."""

    def __init__(self, seconds: float) -> None:
        self.left_s = seconds
        self._at_s = time.monotonic()
        self._queued_s = queued_s()

    @property
    def over(self) -> bool:
        """To be asked again and again while one waits."""
        passed_s = time.monotonic() - self._at_s
        if passed_s >= min(LOOK_S, self.left_s):
            queued = queued_s()
            more = sum(since - self._queued_s.get(thread, 0.0) for thread, since in queued.items())
            self.left_s -= max(passed_s - more, LEAST * passed_s)
            self._at_s += passed_s
            self._queued_s = queued
        return self.left_s <= 0


def queued_s() -> dict[str, float]:
    """Thread -> how long it was ready to run since it began, and had no core. Of this process and all that come from
    it. Empty where the kernel does not count it."""
    found, processes = {}, [str(os.getpid())]
    for process in processes:
        try:
            threads = os.listdir(f"/proc/{process}/task")
        except OSError:  # it has ended
            continue
        for thread in threads:
            place = f"/proc/{process}/task/{thread}"
            with contextlib.suppress(OSError, IndexError):
                found[thread] = int(_words(f"{place}/schedstat")[1]) / 1e9
                processes += _words(f"{place}/children")
    return found


def _words(path: str) -> list[str]:
    """Of a short file. Hundreds are read several times a second, and a file object would cost most of that time."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, 4096).decode().split()
    finally:
        os.close(descriptor)
