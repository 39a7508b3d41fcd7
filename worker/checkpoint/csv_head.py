"""Finds where the table begins in a CSV file, after any comments and title, and which separator it uses.

A line is skipped only if it cannot be a row or the header. If in doubt, nothing is skipped, and the reader reports the
line that does not fit. The same holds for comments at the end.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from paramserver.common.delimited import SEPARATORS, DelimitedFile, Line, readable

KEY_NAME = re.compile(r"(?i:(^|[^a-z])(keys?|ids?|index|indexes|indices))$|[a-z](Key|Id|ID)s?$")
KEY = re.compile(r"([+-]?\d{1,20})([.,]0)?")
"""A key in a file. pandas writes integers as floats once a column has had a gap."""
LINES_MAX = 100
"""The table must begin within this many lines that are not empty."""
_COMMENT = ("#", '"#')
_QUOTED = re.compile(r'"[^"]*"')
_VALUE = re.compile(r"[(\[]|[+−-]?[.,]?\d[\d.,eE+−-]*$")
_SPREADSHEET_ERROR = re.compile(r"#(N/A|[A-Z/0]+[!?]|#{3,})")


def table_head(file: DelimitedFile) -> tuple[list[Line], str]:
    """Return the file's first lines from the header or else the first row onward, and the separator."""
    for start in range(min(len(file.head), LINES_MAX)):
        above, lines = [text for _, text in file.head[:start]], file.head[start:]
        separator = file.declared or _separator(lines)
        rows = [[cell.strip() for cell in cells] for _, cells in islice(readable(lines, separator), 2)]
        if rows and _begins_table(above, rows, separator):
            return lines, separator
    return file.head, file.declared or _separator(file.head)


def without_footer(lines: Iterable[Line], separator: str, width: int) -> Iterator[Line]:
    """Yield the lines, except for the comments after the last row. A row has `width` cells."""
    held: list[Line] = []
    for line in lines:
        text = line[1]
        if "#" in text and _is_comment(text, separator, width):
            held.append(line)
        elif not held:
            yield line
        elif text.strip(f"{separator} \t"):
            yield from (*held, line)
            held.clear()


def _is_comment(line: str, separator: str, width: int) -> bool:
    """A row may also begin with `#`, if its first cell is text or a spreadsheet's error."""
    if not line.lstrip('" \t').startswith("#"):
        return False
    first, *others = _cells(line, separator)
    is_row = len(others) + 1 >= width and any(map(_VALUE.match, others)) and not (separator == " " and first == "#")
    return not is_row and not _SPREADSHEET_ERROR.fullmatch(first)


def _separator(lines: Sequence[Line]) -> str:
    """Return the first separator that the header and the first row share. Later rows may have others in their cells."""
    texts = [text.strip(" ") for _, text in lines]
    if texts and not texts[0].startswith(_COMMENT):
        texts = [text for text in texts if not text.startswith(_COMMENT)]
    unquoted = [_QUOTED.sub('""', text) for text in texts[:2]]
    return next((one for one in SEPARATORS if all(one in text for text in unquoted)), ",")


def _cells(text: str, separator: str) -> list[str]:
    """Split a line that may be a title or a comment, which need not close its quotation marks."""
    _, cells = next(readable([(0, text)], separator), (0, text.lstrip('"').split(separator)))
    return [cell.strip() for cell in cells]


def _begins_table(above: Sequence[str], rows: Sequence[list[str]], separator: str) -> bool:
    """Return whether `rows` are the table's first two, and all lines `above` them may be skipped."""
    first, last = rows[0], rows[-1]
    has_header = not _VALUE.match(first[0])
    if _differ_in_width(first, last) or not any(map(_VALUE.match, last)):
        return False
    named = any(map(KEY_NAME.search, first))
    if has_header and not named and (first[0].startswith("#") or (_has_one_cell(first) and len(first) > 1)):
        is_header = first[0].startswith("#") and sum(map(bool, first)) > 1 and not _is_prose(first, separator)
        return is_header and not any(_VALUE.match(_cells(line, separator)[0]) for line in above)
    if above and not has_header and not KEY.fullmatch(first[0]):
        return False  # Without a header, the first column must hold the keys.
    return all(_is_preamble(line, separator, len(first), named=named, has_header=has_header) for line in above)


def _differ_in_width(one: Sequence[str], other: Sequence[str]) -> bool:
    """One of the lines may end with a separator."""
    short, long = sorted((one, other), key=len)
    return list(long[len(short) :]) not in ([], [""])


def _has_one_cell(cells: Sequence[str]) -> bool:
    return not any(cells[1:])


def _is_prose(cells: Sequence[str], separator: str) -> bool:
    """Return whether a comment is a sentence, and not a header that `numpy.savetxt` has written."""
    return separator == " " or any(" " in cell.lstrip("# ") for cell in cells)


def _is_preamble(line: str, separator: str, width: int, *, named: bool, has_header: bool) -> bool:
    cells = _cells(line, separator)
    if cells[0].startswith("#") or not any(cells):
        return True
    if not cells[0] or _VALUE.match(cells[0]):
        return False
    if width == 1:  # A title would look like a key that is not an integer.
        return named
    return _has_one_cell(cells) or (has_header and (len(cells) != width or not all(cells)) and named)
