"""The names of a model's companions: internal models that hold its mean gradients and its shared state.

A name contains the id of the model, so a companion never serves a model that was recreated or loaded since.
"""

from __future__ import annotations

import re
from typing import NamedTuple

SUFFIX = re.compile(r"means-([0-9]+)|state-([0-9]+)-([0-9]+)-[0-9]+")


class Companion(NamedTuple):
    name: str
    owner: str
    model: int
    """The id of the owner."""
    first: int | None
    """For a store of shared state, the step that its version 1 holds. None for the mean gradients."""

    def version(self, step: int) -> int:
        """The version of a store that holds the state with which `step` begins."""
        assert self.first is not None
        return step - self.first + 1

    def step(self, version: int) -> int:
        return version - self.version(0)


def means_name(owner: str, model: int) -> str:
    return f"{owner}.means-{model}"


def store_of(owner: str, model: int, first: int, size: int) -> Companion:
    """`size`: the capacity in bytes."""
    return Companion(f"{owner}.state-{model}-{first}-{size}", owner, model, first)


def companion(name: str) -> Companion | None:
    owner, _, suffix = name.rpartition(".")
    if not owner or (match := SUFFIX.fullmatch(suffix)) is None:
        return None
    means, model, first = match.groups()
    return Companion(name, owner, int(means or model), None if means else int(first))
