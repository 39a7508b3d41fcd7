"""The model of a story, which counts a stream.

An event has its own row in the tables `SEEN` and `SUMS`, and in the tensor `DENSE`. Its gradient there is -1, so a
value is the learning rate of the one push that counted it. All rates are powers of four. The sum of two or three rates
is not, so a value also shows whether its event was counted again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

import paramserver
from paramserver.lab.simulation.online.data import EVENTS_MAX, Stream
from paramserver.lab.simulation.online.events import Story
from paramserver.model.spec import ModelSpec, Reduction
from paramserver.numerics.tables.spec import TableSpec

NAME = "clicks"
SEEN, SUMS, SCORES, DENSE = "seen", "sums", "scores", "dense"
WIDTHS = {SEEN: 1, SUMS: 2}
ROWS_TO_DELETE = range(EVENTS_MAX, EVENTS_MAX + 4)
ROWS_TO_WRITE = range(EVENTS_MAX + 4, EVENTS_MAX + 8)
"""Operators edit these keys of `SUMS`, each at most once. A row that exists has the value 1."""
KEYS = np.arange(ROWS_TO_WRITE.stop)
SCORE_KEYS = 5
NEARLY_FULL, HUGE = 3.39e38, 2e18
"""FTRL's sum of squares starts at the first value, so that one gradient of the second overflows it."""
SMALL_ROWS, LARGE_ROWS = 1000, 1 << 23
DENSE_SHAPE, SMALL_BLOCK_BYTES = (len(KEYS), 4), 4096
MODES = {"asp": paramserver.asp(), "ssp": paramserver.ssp(1), "bsp": paramserver.bsp()}


def declaration(story: Story) -> dict[str, Any]:
    """Return the arguments of `Client.model` that create the model."""
    rows = LARGE_ROWS if story.is_spread else SMALL_ROWS
    scores = paramserver.ftrl(1.0, initial_accumulator_value=NEARLY_FULL)
    tables = {
        SEEN: paramserver.table(WIDTHS[SEEN], paramserver.sgd(1.0), max_rows=rows, init_scale=0, buckets=4),
        SUMS: paramserver.table(WIDTHS[SUMS], paramserver.sgd(0.25), max_rows=SMALL_ROWS, init_scale=0, buckets=4),
        SCORES: paramserver.table(1, scores, max_rows=SMALL_ROWS, init_scale=0, buckets=4),
    }
    arguments = {"tables": tables, "mode": MODES[story.mode], "ranks": story.ranks, "reduction": Reduction.SUM}
    if story.has_dense:
        arguments |= {"initial": {DENSE: np.zeros(DENSE_SHAPE, np.float32)}, "optimizer": paramserver.sgd(1.0)}
    if story.has_dense and story.is_spread:
        arguments["block_bytes"] = SMALL_BLOCK_BYTES
    return arguments


def redeclaration(story: Story, spec: ModelSpec) -> dict[str, Any]:
    """Return the arguments of `Client.model` that describe the model after its changes so far."""
    return declaration(story) | {"tables": tables_of(spec), "ranks": spec.ranks}


def retuned(table: TableSpec, **hyperparameters: Any) -> TableSpec:
    return replace(table, optimizer=replace(table.optimizer, **hyperparameters))


def tables_of(spec: ModelSpec) -> dict[str, TableSpec]:
    return {table.name: table for table in spec.tables}


def declared_rates(spec: ModelSpec) -> dict[str, float]:
    """Return the rate of each counting table and tensor, without the effect of `set_learning_rate`."""
    rates = {name: tables_of(spec)[name].optimizer.learning_rate for name in WIDTHS}
    if spec.tensors:
        rates[DENSE] = spec.optimizer.learning_rate
    return rates


def gradients(spec: ModelSpec, stream: Stream, events: Sequence[int]) -> dict[str, Any]:
    """Return the arguments of `Model.push` that count the events."""
    keys = np.array(events, np.int64)
    rows = {name: (keys, np.full((len(keys), width), -1, np.float32)) for name, width in WIDTHS.items()}
    scores = np.array([_score(stream, event) for event in events], np.float32)
    rows[SCORES] = (keys % SCORE_KEYS, scores.reshape(-1, 1))
    if not spec.tensors:
        return {"rows": rows}
    dense = np.zeros(DENSE_SHAPE, np.float32)
    dense[keys] = -1
    return {"rows": rows, "gradients": {DENSE: dense}}


def _score(stream: Stream, event: int) -> float:
    if event in stream.bad:
        return np.nan
    return HUGE if event in stream.huge else 1


def changes_in(result: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Return how far each value of a lookup of `KEYS`, or of a pull, is from its first value. A key has one row."""
    changes = {name: values.reshape(len(KEYS), -1).copy() for name, values in result.items()}
    if SUMS in changes:
        changes[SUMS][ROWS_TO_DELETE] -= 1
    return changes
