"""Splits CSV, TSV and similar text files into rows of cells.

This module handles compression, separators and quoting. Its callers know which columns to expect, so they recognize the
header and interpret the cells. A file that is not valid raises TextFileError.
"""

from __future__ import annotations

import bz2
import contextlib
import csv
import gzip
import io
import lzma
import re
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any, TypeAlias

from paramserver.common.textfiles import ENCODING, TextFileError, check_no_nul, not_utf8

SEPARATORS = ("::", "\t", ";", "|", ",", " ")
"""The separators in order of preference. " " means any whitespace.

The semicolon comes before the comma, because a file with semicolons may also contain decimal commas.
"""
SAMPLE_ROWS = 100
HEAD_LINES = 1000
"""A sample comes from at most this many lines. A row with quoted line breaks has several lines."""
BLANK = " \t\xa0\x1a"
_COMPRESSED: dict[bytes, Any] = {b"\x1f\x8b\x08": gzip.open, b"BZh": bz2.open, b"\xfd7z": lzma.open}
_DECLARATION = re.compile(r'"?sep=([^"])"?[\t;|, ]*', re.IGNORECASE)
_QUOTED = re.compile(r' *"((?:[^"]++|"")*+)("?)')

Line: TypeAlias = tuple[int, str]
"""The number of a line, and its text."""
Row: TypeAlias = tuple[int, list[str]]
"""The number of the line on which the row begins, and its cells."""


class DelimitedFile:
    """A file in UTF-8, which may be compressed and may begin with a `sep=` line as in Excel.

    Attributes:
        head: The first lines that are not empty, without the `sep=` line.
        declared: The separator that the `sep=` line names, or None.
        separators: The separators to try, in order of preference.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.head = list(islice(((line, text) for line, text in _lines(path) if text.strip()), HEAD_LINES))
        first = self.head[0][1] if self.head else ""
        check_no_nul(first)
        self.declared: str | None = None
        self.separators: tuple[str, ...] = SEPARATORS
        if declaration := _DECLARATION.fullmatch(first):
            self.declared, self.separators = declaration[1], (declaration[1], *SEPARATORS)
            del self.head[0]

    def lines(self, start: int) -> Iterator[Line]:
        """Read the file again, and yield its lines from number `start` on."""
        return islice(_lines(self.path), start - 1, None)

    def rows(self, separator: str, start: int = 1) -> Iterator[Row]:
        """Yield the rows that are not empty and begin on line `start` or later."""
        for line, cells in split(self.lines(self.head[0][0]) if self.head else (), separator):
            if line >= start and _is_filled(cells):
                yield line, cells

    def sample(self, separator: str) -> list[Row]:
        """Return the first rows that are not empty."""
        return list(islice((row for row in readable(self.head, separator) if _is_filled(row[1])), SAMPLE_ROWS))

    def regular_separator(self, columns_min: int) -> str | None:
        """Return the separator that splits the rows most evenly, or None if no separator fits.

        Each separator is scored by how many rows get the same number of cells, which must be at least `columns_min`.
        """
        widths = {one: Counter(len(cells) for _, cells in self.sample(one)) for one in self.separators}
        equal = {one: max((n for width, n in widths[one].items() if width >= columns_min), default=0) for one in widths}
        # Take the first separator that scores close to the best. Two separators may both fit, such as the comma and the
        # space in "1, 2, 3", and a few broken rows must not decide between them.
        return next((one for one in self.separators if equal[one] > 0.75 * max(equal.values())), None)


def split(lines: Iterable[Line], separator: str) -> Iterator[Row]:
    """Yield the rows of these lines, including empty ones."""
    lines = iter(lines)
    for line, text in lines:
        if '"' not in text:
            yield line, text.split() if separator == " " else text.split(separator)
        elif (cells := _quoted_cells(text, separator, (more for _, more in lines))) is not None:
            yield line, cells
        else:
            cause = f"line {line} opens a quotation mark that is not closed at the end of a cell"
            raise TextFileError(cause, "put that cell in quotation marks, and double those inside it")


def readable(lines: Iterable[Line], separator: str) -> Iterator[Row]:
    """Yield the rows up to the first quoting error, which a wrong separator can cause."""
    with contextlib.suppress(TextFileError):
        yield from split(lines, separator)


def trimmed(cells: list[str]) -> list[str]:
    """Return the cells without trailing empty ones."""
    end = len(cells)
    while end and not cells[end - 1].strip(BLANK):
        end -= 1
    return cells[:end]


def _is_filled(cells: list[str]) -> bool:
    return bool("".join(cells).strip(BLANK))


def _lines(path: Path) -> Iterator[Line]:
    line = 0
    with path.open("rb") as file:
        begin = file.peek(4)
        if begin.startswith(b"PK\x03\x04"):
            raise TextFileError("this is a zip or Excel file", "unpack it, or save it as CSV")
        unpack = _COMPRESSED.get(begin[:3])
        try:
            with io.TextIOWrapper(unpack(file) if unpack else file, ENCODING) as texts:
                for line, text in enumerate(texts, 1):
                    yield line, text.rstrip("\n").lstrip("\ufeff")  # Concatenated files have several byte-order marks.
        except UnicodeDecodeError as error:
            raise not_utf8(error, line) from None
        except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
            raise TextFileError(f"the file is corrupt: {error}", "export or download it again") from None


def _quoted_cells(text: str, separator: str, more: Iterator[str]) -> list[str] | None:
    """Split a line that contains quotation marks, reading from `more` while a quoted cell is open.

    Returns None if the cell is never closed. The csv module is not enough here: it supports neither "::" nor long
    cells, and it lets a stray quotation mark swallow the following rows.
    """
    if len(separator) == 1 and separator != " " and text.count('"') % 2 == 0:
        with contextlib.suppress(csv.Error):
            return next(csv.reader([text], delimiter=separator, skipinitialspace=True, strict=True))
    after_quote, after_plain = _cell_ends(separator)
    cells, at, text = [], 0, text.lstrip() if separator == " " else text
    while True:
        end, quoted = None, _QUOTED.match(text, at)
        if quoted and not quoted[2]:
            parts = [quoted[1]]
            while quoted and not quoted[2] and (line := next(more, None)) is not None:
                if '"' not in line:
                    parts.append(line)
                    continue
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


@cache
def _cell_ends(separator: str) -> tuple[re.Pattern[str], re.Pattern[str]]:
    """Return the patterns that end a quoted cell and a plain cell. Their group is empty at the end of the line."""
    between = r"\s+(?=\S)|\s*$" if separator == " " else f"{re.escape(separator)}|$"
    return re.compile(f" *?({between})"), re.compile(f"({between})")
