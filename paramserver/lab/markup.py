"""Escapes untrusted text for Markdown and HTML reports.

The escaped text is displayed literally, and never creates a heading, image, table cell, element or line break. For
chart labels, use `paramserver.text.escape` instead.
"""

from __future__ import annotations

import html as _html
import re

from paramserver.text import escape

_ENTITIES = {"&": "&amp;", "<": "&lt;", ">": "&gt;", "|": "&#124;"}
_MARKS = re.compile(r"[\\`*\[\]~$]|(?<![^\W_])_|_(?![^\W_])")
"""Characters with a meaning in Markdown. An underscore within a word has none."""
_AT_A_START = re.compile(r"(#{1,6}|[-+=]+|\d{1,9}[.)])(?=\s|$)")
"""Beginnings that turn a line into a heading, a list or a rule."""


def markdown(text: object) -> str:
    """Escape text for use within a Markdown line or table cell."""
    said = escape(text, None)
    said = _MARKS.sub(lambda found: "\\" + found[0], said)
    said = "".join(_ENTITIES.get(letter, letter) for letter in said)
    if found := _AT_A_START.match(said):
        end = found.end() - 1
        said = f"{said[:end]}\\{said[end:]}"
    return said


def markdown_code(text: object) -> str:
    """Format text as inline Markdown code."""
    said = escape(text, None)
    fence = "`" * (1 + max((len(run) for run in re.findall("`+", said)), default=0))
    edge = " " if said.startswith("`") or said.endswith("`") or not said else ""
    return f"{fence}{edge}{said}{edge}{fence}"


def html(text: object) -> str:
    """Escape text for use in an HTML element or a quoted attribute."""
    return _html.escape(escape(text, None))
