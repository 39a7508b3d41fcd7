"""Names for temporary files and lock files that are stored next to a file that the user named."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

NAME_BYTES_MAX = 255
_HASH_CHARACTERS = 16


def sibling(path: Path, *, prefix: str = "", suffix: str = "") -> Path:
    """Return the path `prefix + path.name + suffix` in the same directory as `path`.

    If that name is too long for the file system, it is shortened. The shortened name contains a hash of `path.name`, so
    different files still get different results.
    """
    name, limit = f"{prefix}{path.name}{suffix}", _name_limit(path.parent)
    if len(os.fsencode(name)) > limit:
        end = f"-{hashlib.sha256(os.fsencode(path.name)).hexdigest()[:_HASH_CHARACTERS]}{suffix}"
        start = path.name
        while start and len(os.fsencode(f"{prefix}{start}{end}")) > limit:
            # Remove characters and not bytes, because some file systems reject names that are not valid UTF-8.
            start = start[:-1]
        name = f"{prefix}{start}{end}"
    return path.with_name(name)


def _name_limit(directory: Path) -> int:
    try:
        limit = os.pathconf(directory, "PC_NAME_MAX")
    except OSError:
        return NAME_BYTES_MAX
    return limit if 0 < limit < NAME_BYTES_MAX else NAME_BYTES_MAX
