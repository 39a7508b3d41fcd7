"""Defines how published weights are named, and finds the versions that a reader needs.

A publisher stores each version of its weights in full, as a *delta* (the changes since the previous version), or in
both forms (P5 exact-deltas). Several processes can publish a version together, each with one *part* of the tensors.

The data for the published name `NAME` is stored in internal models with these names:

- `NAME@7` holds version 7 in full.
- `NAME@7-delta` holds the delta from the previous version to version 7.
- `NAME@7+` is created in advance for the version after 7.
- `NAME@part2` is the name under which part 2 is published. Its versions are `NAME@part2@7`, and so on.
- `NAME@part1024` holds the training state of each version, if the publisher has any. Readers do not get it.

A client that may access `NAME` may also access every `NAME@...`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

SEPARATOR, PART, DELTA, NEXT = "@", "part", "-delta", "+"
"""The pieces of the model names that the module docstring lists."""
PARTS = "paramserver.parts"
"""When a version is published in parts, the combined version contains a single tensor with this name. The tensor holds
the digest of each part.
"""
PARTS_MAX = 1024
FLOWER_STATE = "paramserver.flower"
"""The tensor with the state of a Flower run. Formats 1 and 2 store it among the weights, so subscribers omit it."""


class Version(Protocol):
    """A published version, as both servers and clients represent it.

    `weights` and `delta` are the ids of the models that hold the full weights and the delta. An id is 0 if that model
    is not stored.
    """

    @property
    def weights(self) -> int: ...

    @property
    def delta(self) -> int: ...


def rests_on(published: Sequence[Version], place: int) -> int | None:
    """Return the index of the full version from which `published[place]` can be rebuilt by applying deltas.

    For example, if entry 0 is stored in full and entries 1 and 2 only as deltas, the result is 0 for all three. The
    result is None if the chain of deltas does not lead back to a full version. A reader can then get the version only
    if it already has an earlier version in that chain.
    """
    while place >= 0 and not published[place].weights:
        if not published[place].delta:
            return None
        place -= 1
    return place if place >= 0 else None


def part_name(name: str, part: int) -> str:
    """Return the name under which a part of `name` is published."""
    return f"{name}{SEPARATOR}{PART}{part}"


def state_name(name: str) -> str:
    """Return the name under which the training state of `name` is published.

    It is the name of a part, so the servers keep, roll back and back up its versions together with those of `name`. No
    version lists a part with this number, so subscribers never read it.
    """
    return part_name(name, PARTS_MAX)


def holds_state(name: str) -> bool:
    """Return whether `name` is the result of `state_name`, or the name of one of its versions."""
    return f"{PART}{PARTS_MAX}" in name.split(SEPARATOR)[1:]


def needed_together(heads: Mapping[str, int], name: str) -> set[int]:
    """Return the versions of `name` that readers need in order to read the newest weights.

    `heads` maps each published name to its newest version. The result contains the newest version of `name`. If `name`
    is a part, the result also contains the newest version of the combined weights, which consist of all parts. The
    combined weights can lag behind a part, because the parts are published first. For example, if `w@part1` is at
    version 8 and `w` is at version 7, versions 7 and 8 of `w@part1` are needed.
    """
    whole, _, part = name.rpartition(SEPARATOR)
    return {heads[one] for one in (name, whole if part.startswith(PART) else name) if one in heads}


def whole_name(name: str) -> str:
    """Return `NAME` for the name of a part, `NAME@partN`. Return any other name unchanged."""
    whole, separator, last = name.rpartition(SEPARATOR)
    return whole if separator and _is_part(last) else name


def may_be_published(name: str) -> bool:
    """Return whether a publisher may use this name. `NAME` and `NAME@part2` are allowed, but `NAME@7` is reserved."""
    _, separator, last = name.rpartition(SEPARATOR)
    return not separator or _is_part(last)


def _is_part(last: str) -> bool:
    return last.startswith(PART) and last.removeprefix(PART).isdecimal()
