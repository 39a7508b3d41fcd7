"""The small values that describe a part at one step, and the errors of reading it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from paramserver.wire.layout import Flat
from paramserver.wire.tables.keys import Hashes


@dataclass(frozen=True, slots=True)
class Counters:
    """The counters of one part. All but `updates` add up over the parts of a table."""

    rows: int = 0
    admitted: int = 0
    """Rows that were created or loaded."""
    evicted: int = 0
    rejected: int = 0
    """Gradients that were dropped because the key's bucket was full."""
    filtered: int = 0
    """Gradients that were dropped because the key had not reached `admit_after`."""
    updates: int = 0
    """Steps that were not skipped."""


class OldWeights(NamedTuple):
    """The weights that these keys, in ascending order of their hashes, had before the last step."""

    hashes: Hashes
    weights: Flat


class StepGone(Exception):
    """The part cannot serve the requested step. `step` is the part's own."""

    def __init__(self, message: str, step: int) -> None:
        super().__init__(message)
        self.step = step


class ViewLost(Exception):
    """A view was closed, or could not store the rows that training replaced."""
