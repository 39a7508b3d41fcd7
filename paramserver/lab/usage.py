"""Reads the CPU time and memory of processes from /proc, without any third-party package."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from paramserver.server.observe.process import descriptors, resident_bytes

__all__ = ["cpu_s", "descriptors", "resident_bytes"]

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def cpu_s(pids: Iterable[int]) -> float:
    """Return the total user and system time of these processes. A process that has exited counts as 0."""
    return sum(_cpu_ticks(pid) for pid in pids) / _TICKS_PER_S


def _cpu_ticks(pid: int) -> int:
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return 0
    # User and system time are fields 14 and 15 (man 5 proc). The command's name comes earlier, in parentheses, and may
    # contain spaces. Fields are therefore counted from the closing parenthesis.
    fields = text[text.rfind(")") + 2 :].split()
    return int(fields[11]) + int(fields[12])
