"""Tells the launcher that a restart would fail again, in a file beside the worker's session file.

The worker writes the note when a full table has failed its step, or another job has taken over its run. It removes the
note when it claims a rank again. A failure to write or read the note only costs a restart, so it is ignored.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path

from paramserver.common.errors import shown
from paramserver.common.file_names import sibling


def write(session_file: Path | None, cause: str) -> None:
    """Write the note, or remove it if `cause` is empty. `session_file` is None if the worker has no launcher."""
    with contextlib.suppress(OSError):
        if session_file is not None and cause:
            _path(session_file).write_text(cause, encoding="utf-8")
        elif session_file is not None:
            _path(session_file).unlink(missing_ok=True)


def read(session_files: Iterable[Path]) -> str:
    """Return why these workers must not restart, or "" if none of them has left a note."""
    for session_file in session_files:
        with contextlib.suppress(OSError, ValueError):
            if cause := _path(session_file).read_text(encoding="utf-8"):
                return f"no restart, because {shown(cause)}"
    return ""


def _path(session_file: Path) -> Path:
    return sibling(session_file, suffix=".stop")
