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
    # The command's name is in parentheses and may have spaces, so fields are counted after it (man 5 proc: 14 and 15).
    fields = text[text.rfind(")") + 2 :].split()
    return int(fields[11]) + int(fields[12])
