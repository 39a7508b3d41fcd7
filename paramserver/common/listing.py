"""Lists in error messages: the first few parts, and how many more there are.

A mistake is often made in every tensor of a model, and a model has thousands. Invariant: what `listed` returns has at
most `LISTED_MAX` parts and about `characters` characters, whatever it is given. Must not know: what is listed.
"""

from __future__ import annotations

from collections.abc import Iterable

LISTED_MAX = 10
CHARACTERS_MAX = 2000
PART_CHARACTERS_MAX = 400
"""Of one part: names may be of any length before they were checked."""


def listed(parts: Iterable[object], separator: str = "; ", *, characters: int = CHARACTERS_MAX) -> str:
    """All of them joined where they are few and short; else the first ones "and 390 more". At least one is there."""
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


def either(names: Iterable[str]) -> str:
    """Of at least two: "sgd, momentum or adam"."""
    *first, last = names
    return f"{', '.join(first)} or {last}"


def shortened(text: str, most: int) -> str:
    """Cut in the middle, if it is longer: a problem names its tensor first, and says last what was wrong with it."""
    if len(text) <= most:
        return text
    end = most // 2
    return f"{text[: most - end - 3]}...{text[-end:]}"
