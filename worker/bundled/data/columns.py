"""Reads named columns from a delimited text file. It never guesses a column, and never rounds an integer."""

from __future__ import annotations

import contextlib
import math
import os
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

from paramserver.common.delimited import BLANK, DelimitedFile, Row, trimmed
from paramserver.common.listing import listed
from paramserver.common.textfiles import TextFileError
from paramserver.errors import InvalidArgument

_NUMBER = re.compile(r"[+-]?(\d+[.,]?\d*|[.,]\d+)([eE][+-]?\d{1,3})?")
_GROUPED = re.compile(r"[+-]?[1-9]\d{0,2}(?P<mark>[.,' \xa0\u202f\u2019])\d{3}((?P=mark)\d{3})*((?!(?P=mark))[.,]\d+)?")
_AMBIGUOUS = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
_SPREADSHEET_EXACT = 10**11
"""Spreadsheets write integers above this limit with an exponent, and drop their last digits."""
_CHOOSE = "choose each column by its name, or by its position if the file has no header"


def read_columns(
    path: str | os.PathLike[str],
    columns: Mapping[str, Callable[[str], Any]],
    *,
    names: Mapping[str, str | Sequence[str]] | None = None,
    positions: Sequence[int] | Callable[[list[str]], Sequence[int] | None] | None = None,
) -> list[tuple[Any, ...]]:
    """Read some columns of a CSV or TSV file, with the reader that `paramserver worker --data` uses.

    The file must be in UTF-8. The reader detects the separator (comma, semicolon, tab, `|`, `::` or spaces), and gzip,
    bzip2 or xz. Quoted cells may contain line breaks. It skips other columns, empty rows, titles above the header,
    repeated headers, and comments that begin with `# `.

    Args:
        path: The file.
        columns: The type of each wanted column: `str`, `int`, `float`, or a function that converts the cell's text and
            raises `ValueError`. Numbers may have a decimal comma or thousands separators. An `int` may be written as
            `1250.0`, but must be whole.
        names: The header's name for a column, or several alternatives. The default is the column's key. Case, spaces
            and punctuation are ignored.
        positions: The position of each column, from 1, if the file has no header. You may instead pass a function that
            takes the cells of a typical row and returns the positions or None. Without positions, the file must have a
            header.

    Returns:
        One tuple per row, in the order of `columns`.

    Raises:
        InvalidArgument: The file cannot be read, a column is missing or matches twice, or a cell is empty, invalid or
            ambiguous, such as `1,250`. The message names the line.

    Examples:
        ```python
        ratings = paramserver.read_columns("ratings.csv", {"userId": str, "movieId": str, "rating": float})
        ```
    """
    file, names = Path(os.path.expanduser(path)), names or {}
    wanted = {key: names.get(key, key) for key in columns}
    alternatives = {key: [one] if isinstance(one, str) else one for key, one in wanted.items()}
    try:
        if file.exists() and not file.is_file():
            raise InvalidArgument(f"data {file}: not a regular file", "name a file, which can be read more than once")
        reader = _Reader(DelimitedFile(file), columns, alternatives)
        return reader.read(positions if callable(positions) else lambda _: positions)
    except TextFileError as error:
        raise InvalidArgument(f"data {file}: {error.cause}", error.hint) from None
    except OSError as error:
        raise InvalidArgument(f"data {file}: {error.strerror}", "check that you may read this path") from None


class _Reader:
    def __init__(
        self, file: DelimitedFile, columns: Mapping[str, Callable[[str], Any]], names: Mapping[str, Sequence[str]]
    ) -> None:
        exact: dict[Any, Callable[[str], Any]] = {int: _integer, float: _float}
        self._file = file
        self._path = file.path
        self._types = {key: exact.get(kind, kind) for key, kind in columns.items()}
        self._names = names
        self._keys = {key: {_key(name) for name in alternatives} for key, alternatives in names.items()}

    def read(self, positions: Callable[[list[str]], Sequence[int] | None]) -> list[tuple[Any, ...]]:
        for separator in self._file.separators:
            sample = self._file.sample(separator)
            for at, (line, cells) in enumerate(sample):
                if all(self._matches(cells)):
                    if separator == " " and cells[0] == "#" and len(sample[-1][1]) == len(cells) - 1:
                        del cells[0]  # NumPy writes the header as a comment.
                    places = self._places(line, cells)
                    self._check_titles(sample[:at], places)
                    return self._body(separator, line + 1, places, cells)
        return self._without_header(positions)

    def _without_header(self, positions: Callable[[list[str]], Sequence[int] | None]) -> list[tuple[Any, ...]]:
        separator = self._file.regular_separator(max(2, len(self._types))) or ","
        sample = [row for row in self._file.sample(separator) if not _is_comment(row[1])]
        if not sample:
            # If a quoting error left the sample empty, reading the first row again raises that error.
            next(self._file.rows(separator), None)
            raise InvalidArgument(f"data {self._path}: the file has no rows", "check that this is the right file")
        sample = [(line, trimmed(cells)) for line, cells in sample]
        width = max(counts := Counter(len(cells) for _, cells in sample), key=lambda one: (counts[one], one))
        places = [one - 1 for one in positions(next(cells for _, cells in sample if len(cells) == width)) or ()]
        if places and (min(places) < 0 or not len(set(places)) == len(places) == len(self._types)):
            raise InvalidArgument("invalid column positions", f"give {len(self._types)} different ones, from 1")
        # Skip title rows, which have too few cells and do not begin with a number.
        least = min(width, len(self._types))
        line, cells = next(row for row in sample if len(row[1]) >= least or _NUMBER.fullmatch(row[1][0].strip()))
        data = places and (_NUMBER.fullmatch(cells[0].strip()) or self._is_data(cells, places))
        if not data or _is_numbered(cells):
            missing = (key for key, found in zip(self._names, self._matches(cells), strict=True) if not found)
            known = " or for ".join(f"{key} ({listed(self._names[key], ', ')})" for key in missing)
            cause = f"data {self._path}: no header names a column for {known}; line {line} has {_shown(cells)}"
            raise InvalidArgument(cause, _CHOOSE)
        return self._body(separator, line, places, None, width)

    def _matches(self, cells: list[str]) -> list[list[int]]:
        keys = [_key(cell) for cell in cells]
        return [[at for at, key in enumerate(keys) if key in wanted] for wanted in self._keys.values()]

    def _places(self, line: int, header: list[str]) -> list[int]:
        places = []
        for key, found in zip(self._names, self._matches(header), strict=True):
            # Several header cells may match, because matching ignores case and punctuation. Prefer the cell with the
            # exact spelling.
            exact = [at for at in found if [header[at].strip(BLANK)] == list(self._names[key])]
            if len(exact or found) > 1:
                cause = f"data {self._path}: line {line}: {key} could be any of {_shown([header[at] for at in found])}"
                raise InvalidArgument(cause, "choose that column by its name, or rename the others")
            places.append((exact or found)[0])
        if len(set(places)) < len(places):
            raise InvalidArgument(f"data {self._path}: line {line}: one column was chosen twice", _CHOOSE)
        return places

    def _check_titles(self, titles: list[Row], places: list[int]) -> None:
        for line, cells in titles:
            if not _is_comment(cells) and self._is_data(cells, places) and set(self._types.values()) != {str}:
                cause = f"data {self._path}: line {line} holds data, but is above the header"
                raise InvalidArgument(cause, "move the header to the top")

    def _is_data(self, cells: list[str], places: list[int]) -> bool:
        with contextlib.suppress(InvalidArgument):
            return max(places) < len(cells) and bool(self._values(0, cells, places))
        return False

    def _body(
        self, separator: str, start: int, places: list[int], header: list[str] | None, width: int = 0
    ) -> list[tuple[Any, ...]]:
        found, width, padded = [], len(trimmed(header)) if header else width, 0
        # If spaces separate the cells, an empty cell cannot be detected. Every row must then have the full number of
        # cells.
        least = max(width if separator == " " else 0, max(places) + 1)
        repeated = header and [_key(cell) for cell in trimmed(header)]
        for line, cells in self._file.rows(separator, start):
            if _is_comment(cells):
                continue
            if repeated and _key(cells[places[-1] % len(cells)]) == repeated[places[-1]]:
                if [_key(cell) for cell in trimmed(cells)] == repeated:
                    continue
            # Check the number of cells. An unquoted separator inside a cell, such as a decimal comma, would otherwise
            # shift the later cells unnoticed.
            padded = padded or max(len(cells), len(header or ()))
            if not least <= len(cells) <= max(padded, width) or len(trimmed(cells)) > width:
                cause = f"data {self._path}: line {line} has {len(cells)} cells, not {max(width, least)}"
                raise InvalidArgument(
                    f"{cause}: {_shown(cells)}", "correct the line; quote cells that contain the separator"
                )
            found.append(self._values(line, cells, places))
        return found

    def _values(self, line: int, cells: list[str], places: list[int]) -> tuple[Any, ...]:
        values = []
        for (key, convert), at in zip(self._types.items(), places, strict=True):
            try:
                if not (text := cells[at].strip(BLANK)):
                    raise ValueError("the cell is empty")
                values.append(convert(text))
            except ValueError as error:
                cause = f"data {self._path}: line {line}: {key} is {text!r:.60}: {error}"
                raise InvalidArgument(cause, "correct the cell, or choose another column") from None
        return tuple(values)


def _key(name: str) -> str:
    return re.sub(r"[\W_]", "", name).casefold() or name.strip()


def _shown(cells: list[str]) -> str:
    return listed((f"{cell.strip()!r:.40}" for cell in cells), ", ")


def _is_comment(cells: list[str]) -> bool:
    """Return whether the row is a comment. A cell such as "#tag", without a space, is data."""
    return cells[0].startswith("# ") or cells[0] == "#"


def _is_numbered(cells: list[str]) -> bool:
    """Return whether this is the header 0, 1, 2, ... that pandas writes for columns without names."""
    return (named := [cell.strip() for cell in cells if cell.strip()]) == list(map(str, range(len(named))))


def _decimal(text: str, *, whole: bool) -> Decimal:
    text = text.replace("\u2212", "-")
    if _AMBIGUOUS.fullmatch(text):
        if whole or "," in text:
            raise ValueError(f"{text[-4]!r} may be a decimal or a thousands separator")
    elif grouped := _GROUPED.fullmatch(text):
        text = text.replace(grouped["mark"], "")
    if not _NUMBER.fullmatch(text):
        raise ValueError("expected a number")
    return Decimal(text.replace(",", "."))


def _float(text: str) -> float:
    if not math.isfinite(value := float(_decimal(text, whole=False))):
        raise ValueError("the number is too large")
    return value


def _integer(text: str) -> int:
    if text.isdecimal():
        return int(text)
    value = _decimal(text, whole=True)
    if value != value.to_integral_value():
        raise ValueError("expected a whole number")
    exponent = int(value.as_tuple().exponent)
    if (exponent > 0 and abs(value) >= _SPREADSHEET_EXACT) or (exponent and abs(value) >= 2**53):
        raise ValueError("it was written as a floating-point number, and may have lost digits")
    return int(value)
