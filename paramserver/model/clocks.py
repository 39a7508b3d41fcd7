"""The clocks of asynchronous training: for each rank, how many of its pushes have been applied (Y1 one-clock-per-rank).

A block stores its clocks after the optimizer's scalars, so digests, snapshots, pins and checkpoints include them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeAlias

from paramserver.common.errors import Reason, Refusal
from paramserver.model.spec import Mode, ModelSpec

Clocks: TypeAlias = tuple[int, ...]
"""By rank. Empty for a synchronous model."""

CLOCK_MAX = 2**53
"""Clocks are stored as float64, which is exact below this."""


def count(spec: ModelSpec) -> int:
    """How many clocks each block has."""
    return spec.ranks if spec.mode.asynchronous else 0


def split(spec: ModelSpec, scalars: tuple[float, ...]) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """A block's scalars as (the optimizer's, the clocks)."""
    at = len(scalars) - count(spec)
    return scalars[:at], scalars[at:]


def in_scalars(spec: ModelSpec, scalars: tuple[float, ...]) -> Clocks:
    return tuple(map(int, split(spec, scalars)[1]))


def ending(scalars: tuple[float, ...], clocks: Clocks) -> tuple[float, ...]:
    """A block's scalars with these clocks in place of its own."""
    return (*scalars[: len(scalars) - len(clocks)], *map(float, clocks))


def of_parts(saved: Sequence[Clocks], parts: int) -> Sequence[Clocks]:
    """The clocks with which a checkpoint's tables are loaded into `parts` parts. With another number of parts than were
    saved, a new part may mix rows with and without half a push. That push then counts as applied, so that no row gets
    it twice."""
    return saved if len(saved) == parts else [tuple(map(max, zip(*saved, strict=True)))] * parts


def are_valid(clocks: Iterable[float]) -> bool:
    return all(0 <= clock < CLOCK_MAX and clock == int(clock) for clock in clocks)


def lowest(rows: Iterable[Sequence[int]]) -> Clocks:
    """For each rank, its lowest clock in several blocks: the pushes that all of them contain."""
    return tuple(map(min, zip(*rows, strict=True)))


def floor(spec: ModelSpec, step: int) -> int:
    """The clock that every rank must have reached before any rank computes `step` (Y3 bounded-staleness)."""
    return max(0, step - spec.staleness) if spec.mode is Mode.SSP else 0


def gap(where: str, rank: int, clock: int, step: int) -> Refusal:
    """The error for a push that skips steps of its rank."""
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
