"""Which published versions can be had, whole or by deltas from a whole one before (P5 exact-deltas), and how the models
are called that hold them: whoever may touch `NAME` may touch `NAME@...`.

Must not know: what the bytes mean, who keeps them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

SEPARATOR, PART, DELTA, NEXT = "@", "part", "-delta", "+"
"""What follows the first is the version, or the one before, or a part."""
PARTS = "paramserver.parts"
"""The one tensor of a version that was published in parts: the digest of each."""
PARTS_MAX = 1024


class Version(Protocol):
    """As servers and clients have it; 0: that model is not kept."""

    @property
    def weights(self) -> int: ...

    @property
    def delta(self) -> int: ...


def rests_on(published: Sequence[Version], place: int) -> int | None:
    """The place of the last whole version from which deltas lead to the one at `place`, or its own; None: there is
    none, and only who has a version between can get it."""
    while place >= 0 and not published[place].weights:
        if not published[place].delta:
            return None
        place -= 1
    return place if place >= 0 else None


def part_name(name: str, part: int) -> str:
    """Under which a part is published."""
    return f"{name}{SEPARATOR}{PART}{part}"


def needed_together(heads: Mapping[str, int], name: str) -> set[int]:
    """Of a published name, the versions without which the newest ones cannot be read: its own newest, and of a part
    that of which the newest whole is made, since the parts of a version are published before it. `heads`: the newest
    version of each name."""
    whole, _, part = name.rpartition(SEPARATOR)
    return {heads[one] for one in (name, whole if part.startswith(PART) else name) if one in heads}


def whole_name(name: str) -> str:
    """Of what a part belongs to; any other name as it is."""
    whole, separator, last = name.rpartition(SEPARATOR)
    return whole if separator and _is_part(last) else name


def may_be_published(name: str) -> bool:
    """Whether no version has that name; parts do."""
    _, separator, last = name.rpartition(SEPARATOR)
    return not separator or _is_part(last)


def _is_part(last: str) -> bool:
    return last.startswith(PART) and last.removeprefix(PART).isdecimal()
