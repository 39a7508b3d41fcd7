"""The real file systems make the syncs on which the promise about power loss rests (W8 durability).

The other tests of power loss use the in-memory file system, so they cannot notice a missing system call.
"""

import os
import stat
from pathlib import Path

import pytest

from paramserver.consensus.storage.direct import DirectFileSystem
from paramserver.consensus.storage.filesystem import OsFileSystem
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.logs import IDENTITY, OPTIONS, append, indexes, span, vote


class SyncedState:
    """Records each file and directory when the kernel is asked to sync it. Nothing else must survive a power loss."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._contents: dict[int, bytes] = {}
        self._listings: dict[int, list[tuple[str, int, bool]]] = {}
        """The (name, inode, whether it is a directory) of each entry, by the directory's inode."""
        monkeypatch.setattr(os, "fsync", self._record)
        monkeypatch.setattr(os, "fdatasync", self._record)

    def _record(self, descriptor: int) -> None:
        status, path = os.fstat(descriptor), Path(f"/proc/self/fd/{descriptor}")
        if stat.S_ISDIR(status.st_mode):
            self._listings[status.st_ino] = [(one.name, one.stat().st_ino, one.is_dir()) for one in path.iterdir()]
        else:
            self._contents[status.st_ino] = path.read_bytes()

    def restore(self, inode: int, target: Path) -> None:
        """Create `target` with what a power loss would leave of the directory with that inode."""
        target.mkdir()
        for name, child, is_directory in self._listings.get(inode, []):
            if is_directory:
                self.restore(child, target / name)
            else:
                (target / name).write_bytes(self._contents.get(child, b""))


@pytest.mark.parametrize("filesystem", [OsFileSystem(), DirectFileSystem()], ids=["buffered", "direct"])
def test_log_survives_with_only_what_the_kernel_was_asked_to_sync(
    filesystem: OsFileSystem, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A log creates its directories and fills several segments. A copy of the synced state then holds every entry."""
    volume, after_power_loss = tmp_path / "volume", tmp_path / "after"
    volume.mkdir()
    synced = SyncedState(monkeypatch)
    wal, _ = Wal.open(filesystem, f"{volume}/data/wal", IDENTITY, OPTIONS)
    wal.write([vote(1, 1)])
    for first in range(1, 100, 10):
        wal.write([append(1, first, first + 9, size=2000)])
        wal.sync()
    synced.restore(volume.stat().st_ino, after_power_loss)
    wal.close()

    wal, recovery = Wal.open(filesystem, f"{after_power_loss}/data/wal", IDENTITY, OPTIONS)
    wal.close()
    assert list(recovery.groups) == [1]
    assert indexes(recovery, 1) == span(1, 100)
    assert recovery.groups[1].hard_state.term == 1
