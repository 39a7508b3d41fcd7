"""Read and atomically replace small files.

If the machine crashes at any point during a replacement, either the complete old file or the complete new file remains.
"""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.consensus.core.interface import Payload
from paramserver.consensus.storage.interface import FileSystem
from paramserver.consensus.storage.patience import patient

TEMPORARY = ".temporary"


def read_small(filesystem: FileSystem, path: str, bytes_max: int) -> bytes:
    """Return the file's content, truncated to `bytes_max` bytes. Raises `OSError`."""
    file = patient(filesystem).open(path)
    try:
        return file.pread(min(file.size(), bytes_max), 0)
    finally:
        file.close()


def replace_small(filesystem: FileSystem, folder: str, name: str, parts: Sequence[Payload]) -> None:
    """Atomically replace the file. The new content is durable when this returns.

    After an `OSError`, the old file is still in place, unless only the final sync of the directory failed.
    """
    filesystem = patient(filesystem)
    path = f"{folder}/{name}"
    temporary = path + TEMPORARY
    if filesystem.exists(temporary):
        filesystem.unlink(temporary)
    file = filesystem.open(temporary, create=True)
    try:
        file.pwrite(parts, 0)
        file.datasync()
    finally:
        file.close()
    filesystem.rename(temporary, path)
    filesystem.sync_directory(folder)
