"""Formats tables and wraps lines for a terminal. All widths are measured in character cells.

Callers must first pass any text from servers or users through `escape`, which replaces control characters.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Sequence

from paramserver.text import WIDTH_MAX, columns, escape

__all__ = ["SENTENCE_MAX", "WIDTH_MAX", "escape", "listing", "table", "terminal_width", "wrapped"]

SENTENCE_MAX = 1000
"""The length limit to pass to `escape` for a message from a server.

It is larger than the default limit (`WIDTH_MAX`), because such a message often ends with the instructions for a fix.
"""
CELL_MIN = 14
"""A column is never shrunk below this width, so that numbers and short names stay on one line."""
GAP = "  "


def terminal_width() -> int:
    """Return the width of the terminal on standard output, or 80 if there is no terminal."""
    return max(40, shutil.get_terminal_size((80, 24)).columns)


def table(head: Sequence[str], rows: Sequence[Sequence[str]], width: int | None = None, keys: int = 1) -> list[str]:
    """Format a table with two spaces between columns and no trailing spaces.

    No line is wider than `width`. Long cells wrap onto the next line. Columns that still do not fit move to another
    table below, which repeats the first `keys` columns.
    """
    cells = [[_as_written(cell) for cell in row] for row in (head, *rows)]
    widths = [max(map(columns, column)) for column in zip(*cells, strict=True)]
    if width is None or _total(widths) <= width:
        return _drawn(cells, widths)
    least = [_least(column) for column in zip(*cells, strict=True)]
    least[0] = max(least[0], min(widths[0], width // 3))  # avoid wrapping names, which users copy and paste
    out: list[str] = []
    for part in _parts(least, width, keys):
        if out:
            out.append("")
        fitting = _fitted([widths[at] for at in part], [least[at] for at in part], width)
        out += _drawn([[row[at] for at in part] for row in cells], fitting)
    return out


def listing(head: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Format a table that fits the terminal. If standard output is a pipe or a file, each row stays on one line."""
    return table(head, rows, terminal_width() if sys.stdout.isatty() else None)


def wrapped(text: str, width: int | None, indent: str = "  ") -> list[str]:
    """Wrap text into lines that are at most `width` wide, and indent all lines except the first."""
    text = _as_written(text)
    if width is None or columns(text) <= width:
        return [text]
    first, *rest = _broken(text, width - len(indent))
    return [first, *(indent + line for line in rest)]


def _as_written(text: str) -> str:
    """Return the text as standard output will print it, with escapes for characters that it cannot encode."""
    if text.isascii():
        return text
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    return text.encode(encoding, "backslashreplace").decode(encoding)


def _total(widths: Sequence[int]) -> int:
    return sum(widths) + len(GAP) * (len(widths) - 1)


def _least(column: Sequence[str]) -> int:
    """Return a column's minimum width.

    A heading may wrap between words. A cell may wrap only if it is wider than `CELL_MIN`.
    """
    head, *cells = column
    longest = max(map(columns, cells), default=0)
    return max(*(columns(word) for word in head.split(" ")), min(longest, CELL_MIN))


def _parts(least: Sequence[int], width: int, keys: int) -> list[list[int]]:
    """Divide the columns among as few tables as possible, of about equal width. Return each table's column indexes."""

    def filled(limit: int) -> list[list[int]]:
        parts = [list(range(keys))]
        for at in range(keys, len(least)):
            if len(parts[-1]) > keys and _total([*(least[one] for one in parts[-1]), least[at]]) > limit:
                parts.append(list(range(keys)))
            parts[-1].append(at)
        return parts

    parts = filled(width)
    return next(
        (even for limit in range(width) if len(even := filled(limit)) == len(parts)),
        parts,
    )


def _fitted(widths: list[int], least: Sequence[int], width: int) -> list[int]:
    """Shrink the widest columns until the table fits or every column has its minimum width."""
    while _total(widths) > width:
        able = [at for at in range(len(widths)) if widths[at] > least[at]]
        if not able:
            break
        widths[max(able, key=lambda at: widths[at])] -= 1
    return widths


def _drawn(rows: Sequence[Sequence[str]], widths: Sequence[int]) -> list[str]:
    out = []
    for row in rows:
        cells = [list(_broken(cell, width)) for cell, width in zip(row, widths, strict=True)]
        for line in range(max(map(len, cells))):
            texts = [cell[line] if line < len(cell) else "" for cell in cells]
            padded = (text + " " * (width - columns(text)) for text, width in zip(texts, widths, strict=True))
            out.append(GAP.join(padded).rstrip(" "))
    return out


def _broken(text: str, width: int) -> Iterator[str]:
    """Wrap text at spaces if possible, or else after a punctuation mark inside a name or address."""
    while columns(text) > width:
        end = taken = 0
        while end < len(text) and taken + columns(text[end]) <= width:
            taken += columns(text[end])
            end += 1
        end = max(end, 1)
        space = text.rfind(" ", 1, end + 1)
        if space > 0:
            yield text[:space]
            text = text[space + 1 :]
            continue
        mark = max(text.rfind(mark, 0, end) for mark in "-_(=,/")
        end = mark + 1 if mark >= end // 2 else end
        yield text[:end]
        text = text[end:]
    yield text
