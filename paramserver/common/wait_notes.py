"""Passes the ranks that a worker's step is waiting for to its launcher, in a file beside the worker's session file.

The worker rewrites the note whenever the servers confirm the wait, and removes it when the step completes.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection
from pathlib import Path

from paramserver.common.file_names import sibling


def write(session_file: Path, ranks: Collection[int]) -> None:
    """Write the note, or remove it if there are no `ranks`. A failure only costs a restart, so it is ignored."""
    with contextlib.suppress(OSError):
        if ranks:
            _path(session_file).write_text(json.dumps(sorted(ranks)))
        else:
            _path(session_file).unlink(missing_ok=True)


def read(session_file: Path) -> tuple[list[int], int]:
    """Return the awaited ranks, and a number that changes when the note is rewritten."""
    try:
        version = _path(session_file).stat().st_mtime_ns
        return [int(rank) for rank in json.loads(_path(session_file).read_text())], version
    except OSError, ValueError, TypeError:
        return [], 0


def _path(session_file: Path) -> Path:
    return sibling(session_file, suffix=".waits")
