"""Reports a process's memory use, its open file descriptors and the installed version, without needing psutil."""

from __future__ import annotations

import contextlib
import importlib.metadata
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

from paramserver.consensus.descriptors import RESERVE

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
SCHEDSTAT = "/proc/thread-self/schedstat"
PROBE_S = 0.01
"""A tenth of the usual period of a CPU quota, so that a sleep hides little of the throttled time."""
THROTTLED_S_MAX = 0.5
"""A longer gap is a pause of the process, which the server measures separately."""


class LoopTimes:
    """Reads the event loop's CPU time, and the time that it has waited for a core, which includes a CPU quota.

    Create and read this on the event loop's thread. The file stays open, so that reading it needs no free descriptor.
    If the kernel does not report these times, as under gVisor, a `WaitProbe` estimates the wait.
    """

    def __init__(self) -> None:
        self._descriptor = -1
        with contextlib.suppress(OSError):
            self._descriptor = os.open(SCHEDSTAT, os.O_RDONLY)
        self._probe = None if any(self._reported_ms()) else WaitProbe()
        if self._probe is not None:
            threading.Thread(target=self._probe.run, name="cpu probe", daemon=True).start()

    def read_ms(self) -> tuple[float, float]:
        """Return both times."""
        if self._probe is None:
            return self._reported_ms()
        return time.thread_time() * 1000, self._probe.waited_s * 1000

    def _reported_ms(self) -> tuple[float, float]:
        try:
            running_ns, waiting_ns, *_ = map(int, os.pread(self._descriptor, 128, 0).split())
        except OSError, ValueError:
            return 0.0, 0.0
        return running_ns / 1e6, waiting_ns / 1e6

    def close(self) -> None:
        if self._probe is not None:
            self._probe.stopped = True
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


def process_times() -> tuple[float, float]:
    """Return the elapsed seconds, and this process's CPU seconds."""
    return time.monotonic(), time.process_time()


class WaitProbe:
    """Estimates how long this process gets no CPU time, from how late a sleeping thread wakes up.

    The thread is also late while another one holds the GIL, so the time in which the process ran does not count.
    """

    def __init__(
        self, times: Callable[[], tuple[float, float]] = process_times, sleep: Callable[[float], None] = time.sleep
    ) -> None:
        self._times = times
        self._sleep = sleep
        self.waited_s = 0.0
        self.stopped = False

    def run(self) -> None:
        before_s, cpu_before_s = self._times()
        while not self.stopped:
            self._sleep(PROBE_S)
            now_s, cpu_s = self._times()
            late_s = now_s - before_s - max(PROBE_S, cpu_s - cpu_before_s)
            if 0 < late_s <= THROTTLED_S_MAX:
                self.waited_s += late_s
            before_s, cpu_before_s = now_s, cpu_s


def resident_bytes(pid: int) -> int:
    try:
        return int(RESERVE.briefly(Path(f"/proc/{pid}/statm").read_text).split()[1]) * _PAGE_BYTES
    except OSError, IndexError, ValueError:
        return 0


def descriptors(pid: int) -> int:
    """Return the number of open files, sockets and pipes, or 0 if the process has exited."""
    try:
        return len(RESERVE.briefly(lambda: os.listdir(f"/proc/{pid}/fd")))
    except OSError:
        return 0


def version() -> str:
    """Return the version of the installed paramserver package."""
    try:
        return importlib.metadata.version("paramserver")
    except importlib.metadata.PackageNotFoundError:
        return "unknown"
