"""Reads data sets in MNIST's IDX format (yann.lecun.com/exdb/mnist).

A data set has two image files and two label files, each optionally compressed with gzip. A file begins with two zero
bytes, the value type (8 for unsigned bytes) and the number of dimensions. The size of each dimension follows as a
big-endian 32-bit integer, and then the values.

Declared sizes are checked against a limit and the file's size before memory is allocated. A corrupt file is rejected. A
row is bad if it is truncated, has an unknown label, or lacks its image or label. Bad rows are always reported.
"""

from __future__ import annotations

import gzip
import os
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt

from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data.checks import (
    BAD_ROWS,
    BYTES_MAX,
    NAMED_MAX,
    SIDE_MAX,
    OnBadRows,
    checked,
    labelled,
)
from paramserver.worker.bundled.data.convert import Array, Rows
from paramserver.worker.bundled.data.dataset import BadRows, Dataset, Images
from paramserver.worker.bundled.data.naming import FILES, PARTS, find, is_transposed

_UNSIGNED_BYTES = 8
_INTEGERS = 12
_IMAGES = (_UNSIGNED_BYTES, 3)
_LABELS = (_UNSIGNED_BYTES, 1)
_LABELS_AND_MORE = (_INTEGERS, 2)
"""QMNIST's label format has a row of 32-bit integers per image, and the first integer is the class."""
_READ_BYTES = 1 << 20
_GZIP, _IDX = b"\x1f\x8b", b"\0\0"
"""The first two bytes of each file type."""
_GZIP_RATIO_MAX = 1040
"""Deflate cannot compress by more than 1032 to 1."""
_UPRIGHT = "turned upright: EMNIST is stored on its side"

__all__ = ["BAD_ROWS", "FILES", "OnBadRows", "load", "read_one"]


@dataclass(frozen=True, slots=True)
class _Header:
    sizes: tuple[int, ...]
    value_size: int = 1

    @property
    def length(self) -> int:
        return 4 + 4 * len(self.sizes)

    @property
    def row_bytes(self) -> int:
        return self.value_size * int(np.prod(self.sizes[1:], dtype=object)) if len(self.sizes) > 1 else self.value_size

    @property
    def value_bytes(self) -> int:
        return self.sizes[0] * self.row_bytes


def load(folder: Path, *, classes: int, bad_rows: OnBadRows = "refuse") -> Dataset:
    """Load the data set in `folder`. Raises InvalidArgument, which names the file and the problem.

    With `bad_rows="refuse"`, a bad row is an error. With "skip", bad rows are omitted and listed in `Dataset.bad_rows`.
    """
    files = find(folder)
    parts: list[Images] = []
    bad: list[BadRows] = []
    for part in PARTS:
        images, some = _pair(*files.pair(part), classes)
        parts.append(images.transposed() if files.transposed else images)
        bad += some
    name = f"{folder} ({_UPRIGHT})" if files.transposed else str(folder)
    training, held_out = parts
    return checked(name, training, held_out, bad, classes=classes, bad_rows=bad_rows)


def read_one(images: Path, labels: Path | None) -> Rows:
    """Return the images of one file, with the labels of the other if there is one. Raises InvalidArgument."""
    if labels is None:
        pixels, declared = _values(images, _IMAGES)
        named, bad = np.full(len(pixels), ""), _cut_off(images, len(pixels), declared)
    else:
        pixels, named, bad = _matched(images, labels)
    rows = Rows(images.name, [], named, range(len(pixels)), eight_bit=True, bad=bad, paths=[images, labels or images])
    if is_transposed(images.name):
        pixels = pixels.transpose(0, 2, 1)
        rows.notes.append(_UPRIGHT)
    rows.blocks = [pixels] if len(pixels) else []
    return rows


@contextmanager
def _opened(path: Path) -> Iterator[tuple[BinaryIO, bool]]:
    """Yield the decompressed file and whether it was compressed. Read errors are raised as InvalidArgument.

    The first bytes show whether the file is compressed. Its name is unreliable, because a browser may decompress a
    download or rename it.
    """
    try:
        with path.open("rb") as plain:
            begin = plain.read(2)
            plain.seek(0)
            if begin == _GZIP or (path.suffix.lower() == ".gz" and begin != _IDX):
                with gzip.GzipFile(fileobj=plain, mode="rb") as unpacked:
                    yield unpacked, True  # type: ignore[misc]
            else:
                yield plain, False
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise InvalidArgument(f"{path}: corrupt gzip file: {error}", "copy or download it again") from None
    except OSError as error:
        raise InvalidArgument(
            f"{path}: {error.strerror or error}", "check that the file exists and that you may read it"
        ) from None


def _header(file: BinaryIO, path: Path, *forms: tuple[int, int]) -> _Header:
    """Read and check the header.

    `forms` lists the accepted pairs of (value type, number of dimensions). The usual pair comes first.
    """
    magic = file.read(4)
    form = next(((kind, dimensions) for kind, dimensions in forms if magic == bytes((0, 0, kind, dimensions))), None)
    if form is None:
        kind, dimensions = forms[0]
        hint = "check that this is an IDX file with the right name"
        if len(magic) == 4 and magic[:2] == _IDX and magic[3] == dimensions:
            hint = "only unsigned bytes (8) are read"
        elif magic[:1] == b"<":
            hint = "it is a web page: download the file itself"
        raise InvalidArgument(
            f"{path}: magic number 0x{magic.hex() or '-'}: expected 0x{bytes((0, 0, kind, dimensions)).hex()} "
            f"(unsigned bytes in {dimensions} dimension{'s' * (dimensions > 1)})",
            hint,
        )
    kind, dimensions = form
    words = file.read(4 * dimensions)
    if len(words) < 4 * dimensions:
        raise InvalidArgument(f"{path}: ends within its header", "copy or download it again")
    sizes = tuple(int(size) for size in np.frombuffer(words, ">u4"))
    if sizes[0] < 1:
        raise InvalidArgument(
            f"{path}: number of rows 0: expected at least 1", "check that this is an IDX file with the right name"
        )
    for field, size in zip(("height", "width"), sizes[1:], strict=False):
        if not 1 <= size <= SIDE_MAX:
            raise InvalidArgument(f"{path}: {field} {size}: expected 1 to {SIDE_MAX} pixels", "scale the images down")
    return _Header(sizes, 4 if kind == _INTEGERS else 1)


def _values(path: Path, *forms: tuple[int, int]) -> tuple[npt.NDArray[np.integer[Any]], int]:
    """Return the complete rows of a file, and the number of rows that its header declares."""
    with _opened(path) as (file, packed):
        header = _header(file, path, *forms)
        size = os.stat(path).st_size
        declared = " x ".join(map(str, header.sizes))
        if header.value_bytes > BYTES_MAX:
            raise InvalidArgument(
                f"{path}: {declared} values are {header.value_bytes} bytes: expected at most {BYTES_MAX}",
                "use fewer rows",
            )
        if packed and header.value_bytes > size * _GZIP_RATIO_MAX:
            raise InvalidArgument(
                f"{path}: {declared} values cannot be compressed into its {size} bytes", "its header is corrupt"
            )
        if not packed and size > header.length + header.value_bytes:
            raise _too_long(path, declared, header.length + header.value_bytes)
        room = header.value_bytes if packed else min(header.value_bytes, size - header.length)
        values = np.empty(room, np.uint8)
        filled = 0
        while filled < room and (count := file.readinto(values[filled : filled + _READ_BYTES].data)):  # type: ignore[attr-defined]
            filled += count
        if packed and file.read(1):  # Reading to the end also verifies gzip's checksum.
            raise _too_long(path, declared, header.length + header.value_bytes)
    whole = filled // header.row_bytes
    found = values[: whole * header.row_bytes]
    typed: npt.NDArray[np.integer[Any]] = found.view(">i4") if header.value_size > 1 else found
    return typed.reshape(whole, *header.sizes[1:]), header.sizes[0]


def _too_long(path: Path, declared: str, expected: int) -> InvalidArgument:
    return InvalidArgument(
        f"{path}: has data after the {declared} values that its header declares (expected {expected} bytes)",
        "its header or its end is corrupt; copy or download it again",
    )


def _pair(images: Path, labels: Path, classes: int) -> tuple[Images, list[BadRows]]:
    """Return the rows with a complete image and a label from 0 to classes - 1, and a report of the others."""
    pixels, named, bad = _matched(images, labels)
    found, some = labelled(pixels, named, classes, labels.name)
    return found, bad + some


def _matched(images: Path, labels: Path) -> tuple[Array, Array, list[BadRows]]:
    """Return the complete images that have a label, their labels, and a report of the other rows."""
    pixels, images_declared = _values(images, _IMAGES)
    named, labels_declared = _values(labels, _LABELS, _LABELS_AND_MORE)
    named = named[:, 0] if named.ndim > 1 else named
    bad = _cut_off(images, len(pixels), images_declared) + _cut_off(labels, len(named), labels_declared)
    if images_declared != labels_declared:
        few, more = sorted((images_declared, labels_declared))
        path, missing = (images, "label") if images_declared > labels_declared else (labels, "image")
        bad.append(_bad(path, np.arange(few, min(more, few + NAMED_MAX)), more - few, f"without {missing}"))
    count = min(len(pixels), len(named))
    return pixels[:count], named[:count], bad


def _cut_off(path: Path, there: int, declared: int) -> list[BadRows]:
    first = np.arange(there, min(declared, there + NAMED_MAX))
    return [_bad(path, first, declared - there, "cut off")] if there < declared else []


def _bad(path: Path, first: npt.NDArray[np.int64], count: int, why: str) -> BadRows:
    return BadRows(path.name, count, tuple(int(row) for row in first), why)
