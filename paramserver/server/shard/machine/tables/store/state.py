"""Defines the counters, undo records and errors of a `RowStore`, which holds one group's part of a table."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from dataclasses import field, fields
from operator import attrgetter
from typing import Any, NamedTuple, TypeAlias, cast

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import digest
from paramserver.consensus.core.dataclass import dataclass
from paramserver.numerics.tables.keys import Hashes, Positions
from paramserver.numerics.types import Flat

OldBlocks: TypeAlias = tuple[npt.NDArray[np.int64], npt.NDArray[np.uint8]]


@dataclass(frozen=True, slots=True)
class PartCounters:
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


_NAMES = tuple(one.name for one in fields(PartCounters))
_values = attrgetter(*_NAMES)  # This is much faster than `astuple`, and runs for every table in every step.


def counted(counters: PartCounters, changes: dict[str, int]) -> PartCounters:
    """Return the counters with the named changes added."""
    values = list(_values(counters))
    for name, change in changes.items():
        values[_NAMES.index(name)] += change
    return PartCounters(*values)


def digest_of(step: int, fingerprint: int, counters: PartCounters) -> bytes:
    """Return the digest of a part."""
    return digest([struct.pack("<8Q", step, fingerprint, *_values(counters))])


class OldRows(NamedTuple):
    """Rows as they were before the last step.

    Row number -1 marks a key that has no row. The step `FREE` marks a row that the last step created.
    """

    rows: Positions
    hashes: Hashes
    steps: npt.NDArray[np.int64]
    values: Flat


@dataclass(slots=True)
class Undo:
    """Everything that the last step replaced.

    A job may end when only some groups have applied a step. A checkpoint then needs this record to read the rows as
    they were before that step.
    """

    counters: PartCounters
    fingerprint: int
    rows: list[OldRows] = field(default_factory=list)
    evicted: bool = False
    """Whether the step evicted rows. They are the last item of `rows`, and their row numbers may have been reused."""
    blocks: OldBlocks | None = None

    @property
    def updated_rows(self) -> list[OldRows]:
        return self.rows[:-1] if self.evicted else self.rows

    def old_weights(self, dim: int) -> tuple[OldWeights, ...]:
        return tuple([OldWeights(old.hashes, old.values[:, :dim]) for old in self.rows if len(old.rows)])


class OldWeights(NamedTuple):
    """The weights that these keys had before the last step, in ascending order of hashes."""

    hashes: Hashes
    weights: Flat


def without[Old: (OldRows, OldWeights)](records: Iterable[Old], hashes: Hashes) -> list[Old]:
    """Return the records without the rows of these keys."""
    return [
        type(old)(*(cast(Any, column)[kept] for column in old))
        for old in records
        for kept in [~np.isin(old.hashes, hashes)]
    ]


class StepGone(Exception):
    """The store cannot serve the requested step. `step` is the store's current step."""

    def __init__(self, message: str, step: int) -> None:
        super().__init__(message)
        self.step = step


class ViewLost(Exception):
    """A view was closed, or could not store the rows that training replaced."""
