"""Names the files that a user may expect in a data set, but that were not read."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from paramserver.worker.bundled.data.image_folders import is_hidden
from paramserver.worker.bundled.data.naming import split_of


def ignored(place: Path, read: Iterable[Path]) -> tuple[str, ...]:
    """Return everything below `place` that was not read, and the files next to it with "test" or "val" in their names.

    A directory from which nothing was read is named instead of its files. Hidden files are left out.
    """
    files = {os.path.abspath(one) for one in read}
    folders = {str(parent) for one in set(map(os.path.dirname, files)) for parent in (Path(one), *Path(one).parents)}

    def unread(paths: Iterable[Path]) -> Iterable[str]:
        for path in sorted(one for one in paths if not is_hidden(one.name)):
            if os.path.abspath(path) in folders:
                yield from unread(path.iterdir())
            elif os.path.abspath(path) not in files:
                yield f"{path}/" if path.is_dir() else str(path)

    if place.is_dir() and split_of(place.name)[0] != "train":
        return tuple(unread(place.iterdir()))
    beside = [one for one in place.parent.iterdir() if one == place or _may_be_held_out(one)]
    return tuple(unread(beside))


def _may_be_held_out(path: Path) -> bool:
    return split_of(path.name)[0] in ("test", "val") and path.suffix not in (".py", ".ipynb")
