"""What the data folder takes, and what is left on its disk.

Invariant: a disk that hangs holds up one helper thread, never the event loop nor who asks: they get what was last seen.
Must not know: what is in the files.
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
    """Of the file system."""
    free: int = 0
    """For this user."""
    log: int = 0
    """Of the write-ahead log's files, those kept for reuse too."""
    snapshots: int = 0


class DiskSpace:
    def __init__(self, folder: str, *, log: str, snapshots: str) -> None:
        """`log`, `snapshots`: folders inside `folder`."""
        self._folder = Path(folder)
        self._log, self._snapshots = self._folder / log, self._folder / snapshots
        self.seen: Space | None = None

    async def run(self) -> None:
        while True:
            self.seen = await asyncio.to_thread(self.look)
            await asyncio.sleep(PERIOD_S)

    def look(self) -> Space | None:
        """None: the disk does not say."""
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
    """Files that go away meanwhile do not count."""
    total = 0
    for root, _, names in os.walk(folder):
        for name in names:
            try:
                total += os.lstat(os.path.join(root, name)).st_size
            except OSError:
                continue
    return total
