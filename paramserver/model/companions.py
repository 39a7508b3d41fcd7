"""Builds and parses the names of companion models.

A *companion* is an internal model that stores data for a user's model, its *owner*, when the optimizer runs on the
workers. There are two kinds:

- `OWNER.means-ID` holds the mean gradients.
- `OWNER.state-ID-FIRST-SIZE` is a *store*. It holds the state that all ranks share, such as optimizer state.

`ID` is the owner's model id. A model gets a new id when it is recreated or loaded from a checkpoint, so it never uses
the companions of its predecessor.
"""

from __future__ import annotations

import re
from typing import NamedTuple

SUFFIX = re.compile(r"means-([0-9]+)|state-([0-9]+)-([0-9]+)-[0-9]+")


class Companion(NamedTuple):
    name: str
    owner: str
    model: int
    """The owner's model id."""
    first: int | None
    """For a store, its first step. Version 1 of the store holds the state at the beginning of that step. For the model
    with the mean gradients, this is None.
    """

    def version(self, step: int) -> int:
        """Return the version of this store that holds the state at the beginning of `step`."""
        assert self.first is not None
        return step - self.first + 1

    def step(self, version: int) -> int:
        return version - self.version(0)


def means_name(owner: str, model: int) -> str:
    return f"{owner}.means-{model}"


def store_of(owner: str, model: int, first: int, size: int) -> Companion:
    """Return the store that begins at step `first` and has a capacity of `size` bytes."""
    return Companion(f"{owner}.state-{model}-{first}-{size}", owner, model, first)


def companion(name: str) -> Companion | None:
    owner, _, suffix = name.rpartition(".")
    if not owner or (match := SUFFIX.fullmatch(suffix)) is None:
        return None
    means, model, first = match.groups()
    return Companion(name, owner, int(means or model), None if means else int(first))
