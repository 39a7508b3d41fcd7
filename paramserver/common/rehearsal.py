"""Defines what `paramserver rehearse` and the workers of a rehearsed script tell each other."""

from __future__ import annotations

from typing import NamedTuple

VARIABLE = "PARAMSERVER_REHEARSAL"
"""The environment variable that holds the `Plan` as JSON."""

TENSOR, TRACKED, HYPERPARAMETERS = "tensor", "tracked object", "hyperparameters of"
UNTRACKED, RANDOM, VALUE = "untracked object", "random state of", "variable"


class Plan(NamedTuple):
    directory: str
    """Each worker writes one `Observation` per step to a JSON file in this directory."""
    steps: int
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
