"""Reports a process's memory use, its open file descriptors and the installed version, without needing psutil."""

from __future__ import annotations

import contextlib
import importlib.metadata
import os
from pathlib import Path

from paramserver.consensus.descriptors import RESERVE

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class LoopTimes:
    """Reads the event loop's CPU time, and the time that it has waited for a core, which includes a CPU quota.

    Create this on the event loop's thread. The file stays open, so that reading it needs no free descriptor.
    """

    def __init__(self) -> None:
        self._descriptor = -1
        with contextlib.suppress(OSError):
            self._descriptor = os.open("/proc/thread-self/schedstat", os.O_RDONLY)

    def read_ms(self) -> tuple[float, float]:
        """Return both times, or zeros if the kernel does not report them."""
        try:
            running_ns, waiting_ns, *_ = map(int, os.pread(self._descriptor, 128, 0).split())
        except (OSError, ValueError):
            return 0.0, 0.0
        return running_ns / 1e6, waiting_ns / 1e6

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


def resident_bytes(pid: int) -> int:
    try:
        return int(RESERVE.briefly(Path(f"/proc/{pid}/statm").read_text).split()[1]) * _PAGE_BYTES
    except (OSError, IndexError, ValueError):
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
