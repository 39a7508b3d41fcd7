"""Replaces files atomically: after a crash, a path holds either its complete old file or its complete new file.

The data goes to a temporary file in the same directory, which is synced and renamed. The functions raise OSError.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Iterator
from pathlib import Path

from paramserver.common.file_names import sibling

NEW = ".new"
"""The suffix of the temporary file that `write_atomically` leaves if its process is killed."""


def write_atomically(path: Path, *pieces: bytes | memoryview, mode: int = 0o666) -> None:
    """Write a file that has only one writer at a time. The umask applies to `mode`."""
    temporary = sibling(path, suffix=NEW)
    temporary.unlink(missing_ok=True)
    with _renamed(temporary, path), open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.writelines(pieces)


@contextlib.contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yield the unique name of an empty file, which replaces `path` unless the block raises.

    The umask applies, and other users get no permission that they lacked for the replaced file.
    """
    try:
        allowed = path.stat().st_mode & 0o066 | 0o600
    except FileNotFoundError:
        allowed = 0o666
    temporary = sibling(path, prefix=".", suffix=f".{secrets.token_hex(6)}.tmp")
    temporary.touch(allowed, exist_ok=False)
    with _renamed(temporary, path):
        mode = temporary.stat().st_mode
        yield temporary
        temporary.chmod(mode)  # A library may have recreated the file with other permissions.


@contextlib.contextmanager
def _renamed(temporary: Path, path: Path) -> Iterator[None]:
    try:
        yield
        sync(temporary)
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    sync(path.parent)


def sync(path: Path) -> None:
    """Make the contents of a file, or the names in a directory, durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
