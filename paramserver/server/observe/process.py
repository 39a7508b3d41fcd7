"""Reports a process's memory use, its open file descriptors and the installed version, without needing psutil."""

from __future__ import annotations

import importlib.metadata
import os
from pathlib import Path

from paramserver.consensus.descriptors import RESERVE

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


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
