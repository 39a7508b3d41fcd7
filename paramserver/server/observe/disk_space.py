"""Measures the size of the log and snapshots, and the free space on their disk.

The measurement runs periodically on a helper thread, and readers get the latest result. A hung disk therefore blocks
only that thread.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from paramserver.consensus.core.dataclass import dataclass

PERIOD_S = 5.0


@dataclass(frozen=True, slots=True)
class Space:
    size: int = 0
    """The size of the file system in bytes."""
    free: int = 0
    """The bytes that are available to this user."""
    log: int = 0
    """The bytes in the write-ahead log's files, including files that are kept for reuse."""
    snapshots: int = 0


class DiskSpace:
    def __init__(self, folder: str, *, log: str, snapshots: str) -> None:
        """Measure the data directory `folder`, whose subdirectories are named `log` and `snapshots`."""
        self._folder = Path(folder)
        self._log, self._snapshots = self._folder / log, self._folder / snapshots
        self.seen: Space | None = None

    async def run(self) -> None:
        while True:
            self.seen = await asyncio.to_thread(self.sample_space)
            await asyncio.sleep(PERIOD_S)

    def sample_space(self) -> Space | None:
        """Measure the disk now. Return None if the file system cannot be queried."""
        try:
            disk = os.statvfs(self._folder)
        except OSError:
            return None
        return Space(
            size=disk.f_blocks * disk.f_frsize,
            free=disk.f_bavail * disk.f_frsize,
            log=_bytes_in(self._log),
            snapshots=_bytes_in(self._snapshots),
        )


def _bytes_in(folder: Path) -> int:
    """Return the total size of the files under `folder`, skipping files that are deleted during the scan."""
    total = 0
    for root, _, names in os.walk(folder):
        for name in names:
            try:
                total += os.lstat(os.path.join(root, name)).st_size
            except OSError:
                continue
    return total
