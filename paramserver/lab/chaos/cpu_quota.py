"""Limits the CPU time of a process with a cgroup, as a container's CPU limit does."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from paramserver.processes.errors import ProcessError

ROOT = Path("/sys/fs/cgroup")
PERIOD_US = 100_000
QUOTA_US_MIN = 1000
"""The kernel's lowest quota per period."""


@contextlib.contextmanager
def limited(pid: int, cores: float) -> Iterator[None]:
    """Give the process at most that many cores. Raises ProcessError if this user cannot create cgroups."""
    first_version = (ROOT / "cpu/cpu.cfs_quota_us").exists()
    root = ROOT / "cpu" if first_version else ROOT
    group, quota_us = root / f"paramserver-chaos-{pid}", max(QUOTA_US_MIN, round(cores * PERIOD_US))
    try:
        group.mkdir()
        (group / ("cpu.cfs_quota_us" if first_version else "cpu.max")).write_text(str(quota_us))
        (group / "cgroup.procs").write_text(str(pid))
    except OSError as error:
        with contextlib.suppress(OSError):
            group.rmdir()
        raise ProcessError(
            f"cannot set a CPU quota in {root}: {error.strerror}", "run this kind as root, with the cpu controller"
        ) from None
    try:
        yield
    finally:
        with contextlib.suppress(OSError):  # The process may have exited.
            (root / "cgroup.procs").write_text(str(pid))
        with contextlib.suppress(OSError):
            group.rmdir()
