"""Escapes and measures text for terminals and logs.

All external text, such as names, addresses and server messages, must pass through `escape` before it is printed.
Escaped text cannot move the cursor or forge another line. This module must not import anything that is slow to load.
"""

from __future__ import annotations

import unicodedata

WIDTH_MAX = 200
"""The default length limit of an escaped value. Longer values are truncated with an ellipsis."""


def escape(value: object, width_max: int | None = WIDTH_MAX) -> str:
    """Return a printable form of `value`, truncated to `width_max` characters unless that is None.

    Control characters, line breaks and bidirectional marks are replaced with hexadecimal escape sequences.
    """
    text = str(value)
    if not text.isprintable():
        text = "".join(letter if letter.isprintable() else _code(letter) for letter in text)
    return text if width_max is None or len(text) <= width_max else text[: width_max - 1] + "…"


def _code(letter: str) -> str:
    number = ord(letter)
    if number < 0x100:
        return f"\\x{number:02x}"
    return f"\\u{number:04x}" if number < 0x10000 else f"\\U{number:08x}"


def columns(text: str) -> int:
    """Return the width of `text` in terminal columns. Chinese characters and emoji count as 2, and combining marks as
    0.
    """
    return len(text) if text.isascii() else sum(map(_columns, text))


def _columns(letter: str) -> int:
    # In a decomposed Korean syllable, the vowel and the final consonant share the cell of the initial consonant.
    if unicodedata.category(letter) in ("Mn", "Me") or "\u1160" <= letter <= "\u11ff":
        return 0
    return 2 if unicodedata.east_asian_width(letter) in "WF" else 1
