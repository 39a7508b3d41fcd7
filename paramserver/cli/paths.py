"""Checks and creates the paths given on a command line. Each error names the path and the cause.

Commands import this module at startup, so it must not import slow modules.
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
    """Return a list with one problem if `path` exists and is not an empty directory, or else an empty list."""
    try:
        if path.is_dir():
            return [f"{flag} {path}: exists and is not an empty directory"] if any(path.iterdir()) else []
        return [f"{flag} {path}: is a file, expected a directory"] if path.exists() else []
    except OSError as error:
        return [f"{flag} {path}: {error.strerror}"]


def no_folder(path: Path, flag: str) -> list[str]:
    """Return a list with one problem if `path` or one of its parents is a file, or else an empty list."""
    file = next((one for one in (path, *path.parents) if os.path.isfile(one)), None)
    return [] if file is None else [f"{flag} {file}: is a file, expected a directory"]


def made(path: Path, called: str, mode: int = 0o777) -> Path:
    """Create the directory if needed, and check that it is writable. Raise `UsageProblems` on failure.

    `called` is the name to use in the error message, such as "--out results".
    """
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
    """Convert an OSError in the `with` block into a `CommandError` that names `path` and the cause."""
    try:
        yield
    except OSError as error:
        hint = "choose a writable file on a disk with free space"
        raise CommandError(f"{path}: {error.strerror}", hint, code=codes.USAGE) from None
