"""Images and labels in IDX files, as MNIST and its relatives come (yann.lecun.com/exdb/mnist): two files of images and
two of labels, each as it is or packed with gzip, whatever its name says.

A file: two zero bytes, the kind of number (8: unsigned bytes), how many dimensions, their sizes (32 bits, the highest
byte first), the values. Invariants: no memory is allocated for a size before it was compared with a limit and with the
size of the file; a corrupt file is refused whole; of rows that are bad (no known label, cut off, without their other
half) either none is taken silently or all are counted and named. Must not know: networks, servers, names of files.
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

from paramserver.worker.bundled.data.checks import (
    BAD_ROWS,
    BYTES_MAX,
    NAMED_MAX,
    SIDE_MAX,
    OnBadRows,
    checked,
    labelled,
)
from paramserver.worker.bundled.data.dataset import BadRows, Dataset, Images
from paramserver.worker.bundled.data.naming import FILES, PARTS, find
from paramserver.worker.errors import InvalidArgument

_UNSIGNED_BYTES = 8
_INTEGERS = 12
_IMAGES = (_UNSIGNED_BYTES, 3)
_LABELS = (_UNSIGNED_BYTES, 1)
_LABELS_AND_MORE = (_INTEGERS, 2)
"""QMNIST's: a row of 32-bit numbers an image, the first of them its class."""
_READ_BYTES = 1 << 20
_GZIP, _IDX = b"\x1f\x8b", b"\0\0"
"""How files begin."""
_GZIP_RATIO_MAX = 1040
"""Deflate cannot pack better than 1032 to 1."""

__all__ = ["BAD_ROWS", "FILES", "OnBadRows", "load"]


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
    """Raises InvalidArgument, which names the file, what was expected and what came. `bad_rows`: "refuse" raises when
    there is one, "skip" leaves them out and lists them in `Dataset.bad_rows`."""
    files = find(folder)
    parts: list[Images] = []
    bad: list[BadRows] = []
    for part in PARTS:
        images, some = _pair(*files.pair(part), classes)
        parts.append(images.transposed() if files.transposed else images)
        bad += some
    name = f"{folder} (turned upright: EMNIST is stored on its side)" if files.transposed else str(folder)
    training, held_out = parts
    return checked(name, training, held_out, bad, classes=classes, bad_rows=bad_rows)


@contextmanager
def _opened(path: Path) -> Iterator[tuple[BinaryIO, bool]]:
    """Its values, unpacked, and whether they were packed: a browser may unpack a file and leave it its .gz, or take the
    .gz away and leave it packed. What a file can do wrong while it is read ends as InvalidArgument."""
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
    """`forms`: kinds of number and how many dimensions, the usual one first."""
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
    """Whole rows that are there, and how many the header says there are."""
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
        if packed and file.read(1):  # to the end, where gzip's own checksum is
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
    """The rows that have a whole image and a label from 0 to classes - 1, and those that do not."""
    pixels, images_declared = _values(images, _IMAGES)
    named, labels_declared = _values(labels, _LABELS, _LABELS_AND_MORE)
    named = named[:, 0] if named.ndim > 1 else named
    bad: list[BadRows] = []
    for path, there, declared in ((images, len(pixels), images_declared), (labels, len(named), labels_declared)):
        if there < declared:
            bad.append(_bad(path, np.arange(there, min(declared, there + NAMED_MAX)), declared - there, "cut off"))
    if images_declared != labels_declared:
        few, more = sorted((images_declared, labels_declared))
        path, missing = (images, "label") if images_declared > labels_declared else (labels, "image")
        bad.append(_bad(path, np.arange(few, min(more, few + NAMED_MAX)), more - few, f"without {missing}"))
    count = min(len(pixels), len(named))
    pixels, named = pixels[:count], named[:count]
    found, some = labelled(pixels, named, classes, labels.name)
    return found, bad + some


def _bad(path: Path, first: npt.NDArray[np.int64], count: int, why: str) -> BadRows:
    return BadRows(path.name, count, tuple(int(row) for row in first), why)
