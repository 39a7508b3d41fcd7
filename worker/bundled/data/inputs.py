"""Reads one set of images, with or without labels, for `worker --test-data` and `predict`.

It accepts the formats of a training set, and single image files. Of a complete data set, it reads the test images.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data import digits, idx, image_folders, naming, npz, tables
from paramserver.worker.bundled.data.convert import Rows, check_not_empty

ENDINGS = (npz.ENDING, *tables.ENDINGS)
_FORMATS = "pass a .csv, .npz or image file, an IDX file such as t10k-images-idx3-ubyte, or a directory of images"


def read(source: str, image: tuple[int, int], classes: int) -> Rows:
    """Return at least one image of the size `image`, to which image files are resized. Raises InvalidArgument."""
    path = Path(source)
    with readable(path):
        rows = _digits() if source == digits.NAME else _path(path, image, classes)
    if rows is None:
        raise InvalidArgument(f"data {path}: found no images in a supported format", _FORMATS)
    check_not_empty(str(path), rows)
    if (found := rows.blocks[0].shape[1:3]) != image:
        raise InvalidArgument(
            f"data {path}: the images are {found[0]} x {found[1]}, but the model's are {image[0]} x {image[1]}",
            "use images of the size of the training images",
        )
    return rows


@contextlib.contextmanager
def readable(path: Path) -> Iterator[None]:
    """Convert an error of the file system into InvalidArgument."""
    try:
        yield
    except OSError as error:
        raise InvalidArgument(
            f"data {error.filename or path}: {error.strerror or error}",
            "check that the path exists and that you may read it",
        ) from None


def data_files(folder: Path, depth: int) -> list[Path]:
    """Return the CSV and .npz files. A compressed file is left out if it also exists uncompressed."""
    return _without_copies([one for one in naming.below(folder, depth) if one.name.lower().endswith(ENDINGS)])


def _without_copies(files: list[Path]) -> list[Path]:
    return [one for one in files if one.suffix != ".gz" or one.with_suffix("") not in files]


def _digits() -> Rows:
    held_out = digits.load().held_out
    return Rows(digits.NAME, [held_out.pixels], held_out.labels, range(len(held_out)), eight_bit=True)


def _path(path: Path, image: tuple[int, int], classes: int) -> Rows | None:
    path.stat()
    return _directory(path, image, classes) if path.is_dir() else _file(path, image, classes)


def _file(path: Path, image: tuple[int, int], classes: int) -> Rows | None:
    if path.name.lower().endswith(npz.ENDING):
        return npz.read_one(path)
    if path.name.lower().endswith(tables.ENDINGS):
        return tables.read_one(path, classes)
    if naming.is_idx_images(path):
        return idx.read_one(path, naming.labels_of(path))
    return image_folders.read_one(path, image)


def _directory(path: Path, image: tuple[int, int], classes: int) -> Rows | None:
    # Look for image files first, as for a training set. A test.csv next to them would list file names, not pixels.
    if (rows := image_folders.read_one(image_folders.held_out_part(path), image)) is not None:
        return rows
    files = [one for one in data_files(path, naming.DEPTH_MAX) if not one.name.endswith(f"-labels{npz.ENDING}")]
    files += _without_copies([one for one in naming.below(path, naming.DEPTH_MAX) if naming.is_idx_images(one)])
    for split in ("test", "val"):
        if held_out := [one for one in files if naming.split_of(one.name)[0] == split]:
            files = held_out
            break
    if len(files) > 1:
        raise naming.ambiguous(path, files)
    return _file(files[0], image, classes) if files else None
