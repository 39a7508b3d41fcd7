"""Lists the internal models that belong to a user's model, and builds and parses the names of companions.

`INTERNAL` is the table that deletion and backups consult. Access tokens also need the evidence in `ownership.py`.

A *companion* is an internal model that stores data for a user's model, its *owner*, when the optimizer runs on the
workers. There are two kinds:

- `OWNER.means-ID` holds the last two mean gradients. `OWNER.means-ID-N` keeps mean N while a restart may need it.
- `OWNER.state-ID-FIRST-SIZE` is a *store*. It holds the state that all ranks share, such as optimizer state.

`ID` is the owner's model id. A model gets a new id when it is recreated or loaded from a checkpoint, so it never uses
the companions of its predecessor.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from paramserver.model.spec import Mode

SUFFIX = re.compile(r"means-([0-9]+)(?:-[0-9]+)?|state-([0-9]+)-([0-9]+)-[0-9]+")


class Internal(NamedTuple):
    """One kind of internal model, whose name is `OWNER.SUFFIX`.

    A model counts as internal only if its mode matches too. For example, `llama-3.1` is fragment 1 of `llama-3` only if
    it trains in rounds.
    """

    suffix: str
    """A regular expression."""
    mode: Mode
    constant: bool = False
    """Whether the model keeps its initial values. It is deleted with its owner, and backed up as a model of its own."""
    saved_with_owner: bool = False
    """Whether the owner's checkpoint replaces a backup of the model."""


BUFFERS = Internal("buffers", Mode.FIXED, constant=True)
"""The initial buffers of a PyTorch module."""
EPOCHS = Internal("epochs", Mode.FIXED, constant=True)
"""The collective calls that a script makes at the beginning of an epoch."""
LIGHTNING = Internal("lightning", Mode.FIXED, constant=True)
"""Lightning's collective calls outside the training loop."""
FRAGMENT = Internal("0|[1-9][0-9]*", Mode.ROUNDS)
"""A part of a DiLoCo run."""
COMPANION = Internal(SUFFIX.pattern, Mode.FIXED, saved_with_owner=True)
INTERNAL = (BUFFERS, EPOCHS, LIGHTNING, FRAGMENT, COMPANION)


def internal(name: str, mode: Mode | None) -> tuple[str, Internal] | None:
    """Return the owner and the kind of an internal model, or None. `mode` is None if the model does not exist."""
    owner, _, suffix = name.rpartition(".")
    kinds = (one for one in INTERNAL if re.fullmatch(one.suffix, suffix) and mode in (None, one.mode))
    return next(((owner, kind) for kind in kinds if owner), None)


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
