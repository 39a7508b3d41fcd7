"""Defines what `paramserver rehearse` or `chaos run` and the workers of a user's script tell each other."""

from __future__ import annotations

import json
import os
from typing import NamedTuple

VARIABLE = "PARAMSERVER_REHEARSAL"
"""The environment variable that holds the `Plan` as JSON."""

TENSOR, TRACKED, HYPERPARAMETERS = "tensor", "tracked object", "hyperparameters of"
UNTRACKED, RANDOM, VALUE = "untracked object", "random state of", "variable"
CONNECTED, INEXACT = "connected", "inexact"
"""A worker creates these files when it connects, and when it opens a model to which `WHY_INEXACT` applies."""
WHY_INEXACT = "faults change the result of elastic or asynchronous training, and of training with error feedback"


class Plan(NamedTuple):
    directory: str
    """Each worker appends one `Observation` per step to a JSON-lines file in this directory."""
    steps: int | None
    """None in a chaos run, which stops the workers itself and compares only their weights."""
    kills: list[tuple[int, int, bool]]
    """Each kill's step, its rank, and whether it happens before the update instead of after it."""


class Observation(NamedTuple):
    step: int
    """The number of completed steps."""
    rank: int
    model: str
    epoch: int
    digests: dict[str, dict[str, str]]
    """The digest of each item, by its kind and its name."""
    time_s: float
    process_group: int

    @property
    def where(self) -> str:
        return f"after {self.step} steps of {self.model!r} on rank {self.rank}"


def current() -> Plan | None:
    return Plan(*json.loads(text)) if (text := os.environ.get(VARIABLE)) else None
