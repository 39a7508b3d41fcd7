"""Stores the curves of the scalars that pushes carry, as replicated state of the metadata group (I16 bounded-curves).

A *run* is a model together with the models that descend from it by changes, so a curve continues across them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypeAlias

from paramserver.consensus.core.dataclass import dataclass
from paramserver.server.catalogue.state import ModelId, ModelRecord
from paramserver.wire.job_reports import SCALARS_MAX, Series, thinned

RUNS_MAX = 100
"""The most runs that have curves. Beyond that, the run that has changed least recently loses them."""
POINT_BYTES = 128
"""The estimated size of a point in memory."""


@dataclass(frozen=True, slots=True)
class AddScalars:
    """Adds points to the curves of a run. Applying it twice changes only the weight of its points in their means."""

    run: ModelId
    scalars: tuple[Series, ...]


Curves: TypeAlias = Mapping[ModelId, tuple[Series, ...]]
"""The scalars of each run, least recently changed first. The mapping is never modified."""


def run_of(model: ModelRecord) -> ModelId:
    return model.origin or model.model


def merged(known: Iterable[Series], more: Iterable[Series]) -> tuple[Series, ...]:
    """Add points to curves. New names beyond SCALARS_MAX are ignored."""
    by_name = {series.name: series for series in known}
    for series in more:
        if (before := by_name.get(series.name)) is not None:
            by_name[series.name] = Series(series.name, thinned(before.points + series.points), series.latest)
        elif len(by_name) < SCALARS_MAX and series.points:
            by_name[series.name] = Series(series.name, thinned(series.points), series.latest)
    return tuple(by_name.values())


def added(curves: Curves, command: AddScalars, models: Iterable[ModelRecord]) -> Curves:
    others = [(run, scalars) for run, scalars in curves.items() if run != command.run]
    changed = command.run, merged(curves.get(command.run, ()), command.scalars)
    return dict(list(of_existing(dict([*others, changed]), models).items())[-RUNS_MAX:])


def of_existing(curves: Curves, models: Iterable[ModelRecord]) -> Curves:
    """Drop the curves of the runs that have no model any more."""
    runs = set(map(run_of, models))
    return {run: scalars for run, scalars in curves.items() if run in runs}


def size_bytes(curves: Curves) -> int:
    return POINT_BYTES * sum(len(series.points) for scalars in curves.values() for series in scalars)
