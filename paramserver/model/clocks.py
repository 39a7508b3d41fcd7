"""Reads and writes the clocks of asynchronous training (Y1 one-clock-per-rank).

Each block (fixed-size slice) of a model has one *clock* per rank. The clock counts how many of the rank's gradient
pushes the block has applied. For example, the clocks (5, 3) mean that the block expects step 5 from rank 0 and step 3
from rank 1.

A block also has *scalars*, a tuple of float64 numbers with optimizer state. The clocks are appended to this tuple, so
everything that hashes, copies or saves a block includes its clocks.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeAlias

from paramserver.common.errors import Reason, Refusal
from paramserver.model.spec import Mode, ModelSpec

Clocks: TypeAlias = tuple[int, ...]
"""One clock per rank, indexed by rank. The tuple is empty for a synchronous model."""

CLOCK_MAX = 2**53
"""Clocks are stored as float64, which represents every integer below this limit exactly."""


def count(spec: ModelSpec) -> int:
    """Return the number of clocks in each block of the model."""
    return spec.ranks if spec.mode.asynchronous else 0


def split(spec: ModelSpec, scalars: tuple[float, ...]) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Split a block's scalars into the optimizer's scalars and the clocks."""
    at = len(scalars) - count(spec)
    return scalars[:at], scalars[at:]


def in_scalars(spec: ModelSpec, scalars: tuple[float, ...]) -> Clocks:
    return tuple(map(int, split(spec, scalars)[1]))


def ending(scalars: tuple[float, ...], clocks: Clocks) -> tuple[float, ...]:
    """Return a block's scalars with the clocks at their end replaced by `clocks`."""
    return (*scalars[: len(scalars) - len(clocks)], *map(float, clocks))


def parts_to_keep(saved: Sequence[Clocks]) -> int:
    """Return the number of saved parts if a push has reached only some of them, or else 0."""
    return len(saved) if len(set(saved)) > 1 else 0


def of_parts(saved: Sequence[Clocks], parts: int) -> Sequence[Clocks]:
    """Return the clocks of each part when a checkpoint's embedding tables are loaded into `parts` parts.

    A part is the set of table rows that one Raft group stores. If the saved parts have different clocks, the number of
    parts must be unchanged (`half_pushes.py`).
    """
    return saved if parts_to_keep(saved) else [saved[0] if saved else ()] * parts


def updates_of_part(updates: int, saved: Sequence[Clocks], own: Clocks) -> int:
    """Return the number of updates of a loaded part whose clocks are `own`.

    A checkpoint stores only the highest number of any part. A part that lacks a push will count it when it is repeated.
    """
    missing = max(map(sum, saved), default=0) - sum(own)
    return max(0, updates - max(0, missing))


def are_valid(clocks: Iterable[float]) -> bool:
    return all(0 <= clock < CLOCK_MAX and clock == int(clock) for clock in clocks)


def lowest(rows: Iterable[Sequence[int]]) -> Clocks:
    """Return each rank's lowest clock over several blocks. It counts the pushes that all these blocks have applied."""
    return tuple(map(min, zip(*rows, strict=True)))


def floor(spec: ModelSpec, step: int) -> int:
    """Return the value that all clocks must reach before a rank may compute `step` (Y3 bounded-staleness).

    For example, with a staleness of 2, step 10 needs weights that contain 8 pushes of every rank.
    """
    return max(0, step - spec.staleness) if spec.mode is Mode.SSP else 0


def gap(where: str, rank: int, clock: int, step: int) -> Refusal:
    """Return the error for a push whose step is higher than the rank's clock."""
    return Refusal(
        Reason.FAR_AHEAD,
        f"{where}: rank {rank} pushed step {step}, but its next step is {clock}; nothing was applied",
        field="step",
        expected=str(clock),
        received=str(step),
        hint="a rank numbers its pushes without gaps; open the model again to resume at its next step",
        version=clock,
        rank=rank,
    )
