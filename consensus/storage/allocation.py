"""Find out how much a directory may still allocate, by trying it."""

from __future__ import annotations

import contextlib
import errno

from paramserver.consensus.storage.interface import FileSystem

DENIED = (errno.ENOSPC, errno.EDQUOT)


def allocatable_bytes(filesystem: FileSystem, path: str, wanted_bytes: int, precision_bytes: int) -> int | None:
    """Return how much of `wanted_bytes` a new file at `path` can get, or None if another error prevents the trial.

    A file system without `fallocate`, such as NFS before 4.2, always prevents it.
    """
    try:
        if _fits(filesystem, path, wanted_bytes):
            return wanted_bytes
        fitting, too_much = 0, wanted_bytes
        while too_much - fitting > precision_bytes:
            middle = (fitting + too_much) // 2
            if _fits(filesystem, path, middle):
                fitting = middle
            else:
                too_much = middle
        return fitting
    except OSError:
        return None


def _fits(filesystem: FileSystem, path: str, size: int) -> bool:
    try:
        with contextlib.closing(filesystem.open(path, create=True)) as file:
            # Without a name, the file returns its space even if the process is killed.
            # `OsFile` recognizes a trial by that too.
            filesystem.unlink(path)
            file.preallocate(size, fill=False)
    except OSError as error:
        if error.errno not in DENIED:
            raise
        return False
    return True
