"""Reads images from CSV files with one image per row: a label column and one column per pixel, as in Kaggle's MNIST.

The separator, the header and the label column are detected from the file. A row that cannot be read is
reported with its line number.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

import numpy as np

from paramserver.common.delimited import SAMPLE_ROWS, DelimitedFile, trimmed
from paramserver.common.textfiles import TextFileError
from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data.checks import BYTES_MAX, SIDE_MAX, bad_rows_at
from paramserver.worker.bundled.data.convert import Array, Rows, number
from paramserver.worker.bundled.data.naming import SHOWN_MAX

ENDINGS = (".csv", ".tsv", ".csv.gz", ".tsv.gz")
_LABEL_NAMES = ("label", "labels", "class", "target", "y", "digit", "category")
_INDEX_NAME = re.compile(r"|unnamed: ?\d+|index|(image|img|row)?[ _]?id")
_PIXEL_NAME = re.compile(r"(?P<prefix>\D*)(?P<first>\d+)(?:\D+(?P<second>\d+))?")
"""Matches the name of a pixel column, such as pixel12, 12, or 3x14 for row 3 and column 14."""
_COLUMNS_MIN = 4
_VALUES_AT_ONCE = 1 << 15
_HEADER_HINT = "add a header row such as label,pixel0,pixel1,..."


@dataclass(frozen=True, slots=True)
class _Columns:
    count: int
    label: int | None
    pixels: list[int]
    """Column numbers, in row-major order of the image."""
    image: tuple[int, int]
    notes: tuple[str, ...] = ()


class _Layout(NamedTuple):
    separator: str
    start: int
    """The line at which the images begin."""
    columns: _Columns
    header: list[str] | None


def read(path: Path, held_out: Path | None, classes: int) -> list[Rows]:
    """Return the rows of `path`, and those of `held_out` if it has labels (Kaggle's test.csv has none).

    Raises InvalidArgument.
    """
    training, label = _read(path, classes, None)
    if training is None:
        raise InvalidArgument(f"data {path}: no label column", 'add a column named "label"')
    if held_out is None:
        return [training]
    test, _ = _read(held_out, classes, label)
    if test is None:
        training.notes.append(f"{held_out.name} has no label column")
        return [training]
    return [training, test]


def read_one(path: Path, classes: int) -> Rows:
    """Return the rows of one file, which need not have labels. Raises InvalidArgument."""
    with _opened(path) as file:
        return _rows(file, _layout(file, classes, None))


def _read(path: Path, classes: int, label_first: bool | None) -> tuple[Rows | None, bool | None]:
    """Return the file's rows, and whether the labels are in the first column.

    The rows are None if the file has no labels. The second value is None unless the file has labels and no header.
    """
    with _opened(path) as file:
        layout = _layout(file, classes, label_first)
        rows = None if layout.columns.label is None else _rows(file, layout)
    if rows is None or (rows.blocks and not rows.has_label.any()):
        return None, None
    return rows, None if layout.header else layout.columns.label == 0


@contextmanager
def _opened(path: Path) -> Iterator[DelimitedFile]:
    try:
        yield DelimitedFile(path)
    except TextFileError as error:
        raise InvalidArgument(f"data {path}: {error.cause}", error.hint) from None


def _layout(file: DelimitedFile, classes: int, label_first: bool | None) -> _Layout:
    path = file.path
    if (separator := file.regular_separator(_COLUMNS_MIN)) is None:
        raise InvalidArgument(
            f"data {path}: found no row of pixels", "expected one image per row, with a label and one column per pixel"
        )
    start, first = _first_row(file, separator)
    if _is_header(first):
        return _Layout(separator, start + 1, _named_columns(path, first), first)
    if math.isqrt(len(first)) ** 2 == len(first):
        columns = _Columns(len(first), None, list(range(len(first))), _square(path, len(first), _HEADER_HINT))
        return _Layout(separator, start, columns, None)
    image = _square(path, len(first) - 1, _HEADER_HINT)
    if label_first is None:
        label_first = _label_is_first(file, separator, start, len(first), classes)
    label = 0 if label_first else len(first) - 1
    pixels = [column for column in range(len(first)) if column != label]
    note = f"labels from the {'first' if label_first else 'last'} column"
    return _Layout(separator, start, _Columns(len(first), label, pixels, image, (note,)), None)


def _records(file: DelimitedFile, separator: str, start: int = 0) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and cells of each non-empty row from line `start` on, without trailing empty cells."""
    return ((line, trimmed(cells)) for line, cells in file.rows(separator, start))


def _first_row(file: DelimitedFile, separator: str) -> tuple[int, list[str]]:
    """Return the header, or else the first image row. Skip title rows, which are short and mostly not numbers."""
    sample = list(islice(_records(file, separator), SAMPLE_ROWS))
    if not sample:
        raise InvalidArgument(f"data {file.path}: all rows are empty", "check that this is the right file")
    counts = Counter(len(cells) for _, cells in sample if _numbers(cells) >= _COLUMNS_MIN)
    width = counts.most_common(1)[0][0] if counts else max(len(cells) for _, cells in sample)
    for line, cells in sample:
        if _is_header(cells) and 2 * sum(bool(cell.strip()) for cell in cells) > width:
            return line, cells
        if _numbers(cells) >= _COLUMNS_MIN:  # This row may be truncated, so take the columns from a complete row.
            return line, next(cells for _, cells in sample if len(cells) == width)
    raise InvalidArgument(f"data {file.path}: found no row of pixels", "expected one column of numbers per pixel")


def _numbers(cells: list[str]) -> int:
    return sum(not math.isnan(number(cell)) for cell in cells)


def _is_header(cells: list[str]) -> bool:
    if 2 * _numbers(cells) < len(cells):
        return True
    numbers = [cell.strip() for cell in cells if not math.isnan(number(cell))]  # pandas names columns 0, 1, 2, ...
    return any(numbers == [str(first + step) for step in range(len(numbers))] for first in (0, 1))


def _column_name(cell: str) -> str:
    return cell.strip(" \t\xa0\ufeff#'\"").lower()


def _named_columns(path: Path, header: list[str]) -> _Columns:
    names = [_column_name(cell) for cell in header]
    matches = {
        column: match
        for column, name in enumerate(names)
        if not _INDEX_NAME.fullmatch(name) and (match := _PIXEL_NAME.fullmatch(name))
    }
    if len(matches) < _COLUMNS_MIN:
        raise InvalidArgument(
            f"data {path}: the bundled networks classify only images, but the header has no pixel0, pixel1, ...",
            "for a table of other features, write your own training loop (docs/guide/client.md)",
        )
    prefix = Counter(match["prefix"] for match in matches.values()).most_common(1)[0][0]
    places = {
        column: (int(match["first"]), int(match["second"] or 0))
        for column, match in matches.items()
        if match["prefix"] == prefix
    }
    others = [column for column, name in enumerate(names) if column not in places and not _INDEX_NAME.fullmatch(name)]
    label = next((column for name in _LABEL_NAMES for column in others if names[column] == name), None)
    if label is None and len(others) == 1:
        label = others[0]
    elif label is None and (others or math.isqrt(len(places) - 1) ** 2 == len(places) - 1):
        found = ", ".join(names[column] for column in others[:SHOWN_MAX]) or "the numbered columns"
        raise InvalidArgument(f"data {path}: cannot tell which of {found} holds the labels", 'name that column "label"')
    if len(set(places.values())) < len(places):
        raise InvalidArgument(f"data {path}: two pixel columns have the same name", "remove or rename one")
    height, width = (len({place[axis] for place in places.values()}) for axis in (0, 1))
    if width == 1 or height * width != len(places):
        height, width = _square(
            path, len(places), "for other shapes or color, name the columns 1x1, 1x2, ... or use .npz"
        )
    notes = [f'ignored column "{names[column]}"' for column in others if column != label]
    if label is not None and names[label] != "label":
        notes.append(f'labels from column "{names[label]}"')
    return _Columns(len(names), label, sorted(places, key=places.__getitem__), (height, width), tuple(notes))


def _square(path: Path, pixels: int, hint: str) -> tuple[int, int]:
    side = math.isqrt(pixels)
    if side * side != pixels or side > SIDE_MAX:
        raise InvalidArgument(f"data {path}: {pixels} pixel columns are not a square image of a supported size", hint)
    return side, side


def _label_is_first(file: DelimitedFile, separator: str, start: int, count: int, classes: int) -> bool:
    """Return whether the first column, rather than the last, holds the labels in a file without a header.

    A label column contains class names or class numbers and varies between rows. The column at the other end holds a
    corner pixel of the image, which is nearly constant.
    """
    ends = [(cells[0], cells[-1]) for _, cells in _records(file, separator, start) if len(cells) == count]
    plausible = []
    for column in zip(*ends, strict=True):
        values = [number(cell) for cell in column]
        labels = sum(math.isnan(one) or (one.is_integer() and 0 <= one < classes) for one in values)
        plausible.append(labels >= 0.9 * len(ends) and max(Counter(column).values()) < 0.9 * len(ends))
    if plausible[0] == plausible[1]:
        raise InvalidArgument(
            f"data {file.path}: cannot tell whether the first or the last column holds the labels 0 to {classes - 1}",
            f"{_HEADER_HINT}, or set --classes if there are more classes",
        )
    return plausible[0]


def _rows(file: DelimitedFile, layout: _Layout) -> Rows:
    separator, start, columns, header = layout
    path = file.path
    pick = itemgetter(*columns.pixels)
    blocks: list[Array] = []
    pending: list[Array] = []
    labels: list[str] = []
    lines: list[int | str] = []
    uneven: list[int | str] = []
    unreadable: list[int | str] = []
    needed = max(columns.pixels) + 1 if header is not None else columns.count
    for line, cells in _records(file, separator, start):
        if not needed <= len(cells) <= columns.count:
            if not cells[0].lstrip().startswith("#"):
                uneven.append(f"line {line}")
        elif (values := _pixels(pick(cells))) is not None:
            if header is not None and cells == header:
                continue  # Concatenated files repeat the header, which may consist of numbers.
            pending.append(values)
            labels.append(_label(cells, columns.label))
            lines.append(f"line {line}")
            if len(labels) * len(values) > BYTES_MAX:
                raise InvalidArgument(f"data {path}: more than {BYTES_MAX} pixels", "use fewer rows")
            if len(pending) * len(values) >= _VALUES_AT_ONCE:
                blocks.append(_block(pending, columns.image))
        elif header is None or list(map(_column_name, cells)) != list(map(_column_name, header)):
            unreadable.append(f"line {line}")
    if pending:
        blocks.append(_block(pending, columns.image))
    bad = bad_rows_at(path.name, uneven, f"without exactly {columns.count} columns")
    bad += bad_rows_at(path.name, unreadable, "with a pixel that is not a number")
    return Rows(path.name, blocks, np.array(labels, np.str_), lines, bad=bad, notes=list(columns.notes), paths=[path])


def _label(cells: list[str], column: int | None) -> str:
    """Return the row's label, or "". An empty label in the last column has been trimmed from `cells`."""
    return cells[column].strip() if column is not None and column < len(cells) else ""


def _pixels(cells: tuple[str, ...]) -> Array | None:
    try:
        return np.array(cells, np.float64)
    except ValueError:
        values = np.array([number(cell) for cell in cells])
        return None if np.isnan(values).any() else values


def _block(pending: list[Array], image: tuple[int, int]) -> Array:
    """Move the pending rows into one array, with one byte per pixel if that loses nothing."""
    values = np.stack(pending).reshape(-1, *image)
    pending.clear()
    with np.errstate(invalid="ignore", over="ignore"):
        small = values.astype(np.uint8)
        return small if np.array_equal(small, values) else values.astype(np.float32)
