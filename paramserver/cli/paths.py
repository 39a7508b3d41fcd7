"""Checks and makes files and folders that a command line names. Errors name the path and the cause.

Must not import anything heavy.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from paramserver.cli import codes
from paramserver.cli.codes import CommandError, UsageProblems


def not_empty(path: Path, flag: str) -> list[str]:
    """Problems, if `path` is neither new nor an empty folder. Makes nothing."""
    try:
        if path.is_dir():
            return [f"{flag} {path}: exists and is not an empty directory"] if any(path.iterdir()) else []
        return [f"{flag} {path}: is a file, expected a directory"] if path.exists() else []
    except OSError as error:
        return [f"{flag} {path}: {error.strerror}"]


def no_folder(path: Path, flag: str) -> list[str]:
    """Problems, if a file stands where this folder is to be, or on the way to it. Makes nothing."""
    file = next((one for one in (path, *path.parents) if os.path.isfile(one)), None)
    return [] if file is None else [f"{flag} {file}: is a file, expected a directory"]


def made(path: Path, called: str, mode: int = 0o777) -> Path:
    """Make the folder if it does not exist, and check that it can be written to. `called`: how errors name it, with
    flag and value. Raises UsageProblems."""
    try:
        path.mkdir(parents=True, exist_ok=True, mode=mode)
        tempfile.TemporaryFile(dir=path).close()
    except OSError as error:
        cause = "is a file, expected a directory" if path.is_file() else error.strerror
        hint = "choose a writable directory; nothing was started"
        raise UsageProblems([f"{called}: {cause}"], hint) from None
    return path


@contextlib.contextmanager
def writing(path: Path) -> Iterator[None]:
    """Turns an error of the system inside it into a CommandError with the path and the cause."""
    try:
        yield
    except OSError as error:
        hint = "choose a writable file on a disk with free space"
        raise CommandError(f"{path}: {error.strerror}", hint, code=codes.USAGE) from None
