"""Formats lists for error messages, showing the first few items and the number of remaining ones.

The same mistake often affects every tensor of a model, and a model can have thousands. For any input, `listed` returns
at most `LISTED_MAX` items and about `characters` characters.
"""

from __future__ import annotations

from collections.abc import Iterable

LISTED_MAX = 10
CHARACTERS_MAX = 2000
PART_CHARACTERS_MAX = 400
"""The maximum length of one item. A name that has not been validated can have any length."""


def listed(parts: Iterable[object], separator: str = "; ", *, characters: int = CHARACTERS_MAX) -> str:
    """Join the items. If they are too many or too long, show at least the first and end with "and N more"."""
    texts = [str(part) for part in parts]
    shown: list[str] = []
    left = characters
    for text in texts[:LISTED_MAX]:
        short = shortened(text, min(PART_CHARACTERS_MAX, characters))
        left -= len(short) + len(separator)
        if shown and left < 0:
            break
        shown.append(short)
    more = len(texts) - len(shown)
    return separator.join(shown) + (f"{separator}and {more} more" if more else "")


def counted(count: int, noun: str) -> str:
    """Return text such as "1 step" or "1,200 steps"."""
    return f"{count:,} {noun}{'s' * (count != 1)}"


def either(names: Iterable[str]) -> str:
    """Join two or more names as in "sgd, momentum or adam"."""
    *first, last = names
    return f"{', '.join(first)} or {last}"


def shortened(text: str, most: int) -> str:
    """Shorten `text` to `most` characters by removing its middle.

    Both ends matter, because a message starts with the tensor's name and ends with what is wrong.
    """
    if len(text) <= most:
        return text
    end = most // 2
    return f"{text[: most - end - 3]}...{text[-end:]}"
