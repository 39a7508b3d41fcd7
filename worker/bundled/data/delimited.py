"""Splits CSV, TSV and similar text files into rows of cells.

This module handles encodings, gzip, separators and quoting. Its callers interpret the columns.
"""

from __future__ import annotations

import codecs
import contextlib
import csv
import gzip
import io
import re
import zlib
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import TypeAlias

from paramserver.worker.errors import InvalidArgument

SEPARATORS = ("::", "\t", ";", "|", ",", " ")
"""The separators in order of preference. " " means any whitespace.

The semicolon comes before the comma, because a file with semicolons may also contain decimal commas.
"""
SAMPLE_ROWS = 100
BLANK = " \t\xa0\x1a"
_QUOTED = re.compile(r' *"((?:[^"]++|"")*+)("?)')

Row: TypeAlias = tuple[int, list[str]]
"""The number of the line on which the row begins, and its cells."""


def rows(path: Path, separator: str) -> Iterator[Row]:
    """Yield the rows that are not empty. Raises InvalidArgument, OSError."""
    lines = enumerate(_lines(path), 1)
    for line, text in lines:
        if '"' not in text:
            cells = text.split() if separator == " " else text.split(separator)
        elif (quoted := _quoted_cells(text, separator, (more for _, more in lines))) is not None:
            cells = quoted
        else:
            cause = f"data {path}: line {line} opens a quotation mark that is not closed at the end of a cell"
            raise InvalidArgument(cause, "put that cell in quotation marks, and double those inside it")
        if any(cell.strip(BLANK) for cell in cells):
            yield line, cells


def trimmed(cells: list[str]) -> list[str]:
    """Return the cells without trailing empty ones."""
    end = len(cells)
    while end and not cells[end - 1].strip(BLANK):
        end -= 1
    return cells[:end]


def sample(path: Path, separator: str) -> list[Row]:
    """Return the first rows. Stop early at a quoting error, which a wrong separator can cause."""
    # Raise now if the file is unreadable. The code below suppresses errors so that the caller can try another
    # separator, which does not help with an unreadable file.
    next(_lines(path), None)
    found: list[Row] = []
    with contextlib.suppress(InvalidArgument):
        found.extend(islice(rows(path, separator), SAMPLE_ROWS))
    return found


def regular_separator(path: Path, columns_min: int) -> str | None:
    """Return the separator that splits the rows most evenly, or None if no separator fits.

    Each separator is scored by how many rows get the same number of cells. That number must be at least `columns_min`.
    """
    widths = {one: Counter(len(cells) for _, cells in sample(path, one)) for one in SEPARATORS}
    equal = {one: max((n for width, n in widths[one].items() if width >= columns_min), default=0) for one in widths}
    # Take the first separator that scores close to the best. Two separators may both fit, such as the comma and the
    # space in "1, 2, 3", and a few broken rows must not decide between them.
    return next((one for one in SEPARATORS if equal[one] > 0.75 * max(equal.values())), None)


def column_name(cell: str) -> str:
    return cell.strip(" \t\xa0\ufeff#'\"").lower()


def _lines(path: Path) -> Iterator[str]:
    try:
        with path.open("rb") as plain:
            file = gzip.GzipFile(fileobj=plain) if plain.peek(2)[:2] == b"\x1f\x8b" else plain
            begin = file.read(4)
            file.seek(0)
            encoding = "utf-8-sig"
            if begin[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE):
                encoding = "utf-16"
            elif begin == b"PK\x03\x04":
                raise InvalidArgument(f"data {path}: this is a zip or Excel file", "unpack it, or save it as CSV")
            # Bytes that cannot be decoded become escape sequences, so that different names in a legacy encoding stay
            # different.
            with io.TextIOWrapper(file, encoding, errors="backslashreplace") as text:
                for line in text:
                    yield line.rstrip("\n").lstrip("\ufeff")  # Concatenated files have several byte-order marks.
    except (UnicodeError, EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise InvalidArgument(f"data {path}: not a valid CSV file: {error}", "export or download it again") from None


def _quoted_cells(text: str, separator: str, more: Iterator[str]) -> list[str] | None:
    """Split a line that contains quotation marks, reading from `more` while a quoted cell is open.

    Returns None if the cell is never closed. The csv module is not enough here: it supports neither "::" nor long
    cells, and it lets a stray quotation mark swallow the following rows.
    """
    if len(separator) == 1 and separator != " ":
        with contextlib.suppress(csv.Error):
            return next(csv.reader([text], delimiter=separator, skipinitialspace=True, strict=True))
    between = r"\s+(?=\S)|\s*$" if separator == " " else f"{re.escape(separator)}|$"
    after_quote, after_plain = re.compile(f" *?({between})"), re.compile(f"({between})")
    cells, at, text = [], 0, text.lstrip() if separator == " " else text
    while True:
        end, quoted = None, _QUOTED.match(text, at)
        if quoted and not quoted[2]:
            parts = [quoted[1]]
            while quoted and not quoted[2] and (line := next(more, None)) is not None:
                # Prepend a quotation mark, so that the pattern reads the rest of the open cell like a new quoted cell.
                quoted = _QUOTED.match(text := f'"{line}')
                parts += quoted.groups()[:1] if quoted else ()
            if not quoted or not quoted[2] or not (end := after_quote.match(text, quoted.end())):
                return None
            cells.append("\n".join(parts).replace('""', '"'))
        elif quoted and (end := after_quote.match(text, quoted.end())):
            cells.append(quoted[1].replace('""', '"'))
        else:  # Quotation marks within a cell are ordinary characters.
            end = after_plain.search(text, at)
            assert end is not None
            cells.append(text[at : end.start()])
        if not end[1] or (separator == " " and end.end() == len(text)):
            return cells
        at = end.end()
