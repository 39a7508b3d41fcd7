"""Prepares the row gradients of one step for a push.

The gradients are summed by key, and checked before anything is sent (S10 whole-gradient-decisions). They are then split
into frames for each part. A part is the range of key hashes that one Raft group stores.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from numbers import Real
from typing import Any, TypeAlias

import numpy as np

from paramserver import errors
from paramserver.common.checksum import crc32c
from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.model.gradient_limits import first_invalid_row, row_limit, too_large
from paramserver.model.plan import FOLLOWS
from paramserver.model.spec import ModelSpec, NonFinite, rate_problems
from paramserver.numerics.tables import keys
from paramserver.numerics.tables.batches import RowGradients, summed
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import Flat, float32
from paramserver.wire.table_frames import STEP_BYTES_MAX, Batches, cut, pack
from paramserver.worker.cluster.catalogue import Description
from paramserver.worker.device.caller import on_host_if_cupy
from paramserver.worker.tables.arrays import check_names, pair_of
from paramserver.worker.tables.recent_keys import distinct_again

Rows: TypeAlias = Mapping[str, Any]
"""Maps each table name to a (keys, gradients) pair, or to a `RowGradients` in which repeated keys are already summed.
"""
Payloads: TypeAlias = Sequence[tuple[memoryview, int]]
"""The frames of one part, each with its CRC32C."""
JOINED_BYTES_MAX = 256 << 10
"""Up to this size, `bytes.join` copies the rows of a frame faster than NumPy."""


@dataclass(frozen=True, slots=True)
class RowGradient:
    """The row gradients of all tables for one step.

    `batches` is empty if no table has a gradient. `skips` is true if a value is not finite and the model's policy is to
    skip the step.
    """

    batches: Batches = ()
    skips: bool = False

    def flats(self) -> Iterator[Flat]:
        return (batch.gradients.reshape(-1) for batch in self.batches if batch is not None)

    def scaled(self, factor: np.float32) -> RowGradient:
        if factor == 1:
            return self
        with np.errstate(all="ignore"):
            batches = [None if one is None else replace(one, gradients=one.gradients * factor) for one in self.batches]
        return replace(self, batches=batches)

    def payloads(self, model: Description) -> list[Payloads]:
        """Encode the rows for each part. A retry sends the same bytes again (S12 encode-once)."""
        return [self._payloads(model, part) for part in range(model.parts)] if self.batches else []

    def _payloads(self, model: Description, part: int) -> Payloads:
        buffers = pack(self.batches if model.parts == 1 else self._share(model, part))
        if sum(map(len, buffers)) <= min(model.spec.block_bytes, JOINED_BYTES_MAX):
            data = b"".join(buffers)
            return [(memoryview(data), crc32c(data))]
        return [(piece.data, crc32c(piece.data)) for piece in cut(buffers, model.spec.block_bytes)]

    def _share(self, model: Description, part: int) -> Batches:
        return [
            None if batch is None else batch[keys.cut(table, batch.hashes, table.part(part, model.parts))]
            for table, batch in zip(model.spec.tables, self.batches, strict=True)
        ]


NO_ROWS = RowGradient()


def row_limits(spec: ModelSpec, norm: float | None = None) -> list[float]:
    """Return `row_limit` for each table."""
    return [row_limit(spec, table, norm) for table in spec.tables]


def summed_rows(
    spec: ModelSpec, rows: Rows | None, *, partial: bool, step: int, limits: Sequence[float] | None = None
) -> RowGradient:
    """Validate the row gradients, and sum those with the same key. Raises InvalidArgument or NonFinite.

    `limits` is the result of `row_limits`, by default without clipping.
    """
    if rows is None and not spec.tables:
        return NO_ROWS
    rows = {} if rows is None else rows
    check_names("rows", rows, spec.tables)
    if not partial and len(rows) < len(spec.tables):
        missing = [repr(table.name) for table in spec.tables if table.name not in rows]
        raise InvalidArgument(
            f"rows: no keys and gradients for table {listed(missing, ', ')}",
            "pass rows={name: (keys, gradients)} for every table, or partial=True to leave a table unchanged",
        )
    if not rows:
        return NO_ROWS
    batches = [_batch(table, rows[table.name]) if table.name in rows else None for table in spec.tables]
    size = sum(batch.nbytes for batch in batches if batch is not None)
    if size > STEP_BYTES_MAX:
        raise InvalidArgument(
            f"rows of step {step}: the distinct keys and their gradients take {size:,} bytes, and the limit per rank "
            f"and step is {STEP_BYTES_MAX:,}",
            "nothing was sent; use smaller batches or more ranks",
        )
    if spec.non_finite is NonFinite.ALLOW:
        return RowGradient(batches)
    for table, batch, limit in zip(spec.tables, batches, limits or row_limits(spec), strict=True):
        if batch is not None and (found := first_invalid_row(batch, limit)) is not None:
            if spec.non_finite is NonFinite.SKIP:
                return RowGradient(skips=True)
            cause = f"gradient of step {step}: {found[1]} in table {table.name!r} at key {found[0]}"
            cause += f", {too_large(limit)}" if math.isfinite(found[1]) else ""
            hint = "nothing was sent; the model's policy is to reject it"
            raise errors.NonFinite(cause, hint, tensor=table.name, step=step)
    return RowGradient(batches)


def _batch(table: TableSpec, given: object) -> RowGradients:
    if isinstance(given, RowGradients):
        if given.gradients.shape != (len(given), table.dim) or (given.counts is not None) != table.counted:
            raise InvalidArgument(f"table {table.name!r}: the summed rows belong to another table")
        return given
    flat_keys, gradients = pair_of(table, given, "gradients")
    return summed(table, distinct_again(table, flat_keys), gradients)


def checked_rates(spec: ModelSpec, rates: Mapping[str, float]) -> tuple[float, ...]:
    """Validate per-table learning rates, and return them in table order. Raises InvalidArgument."""
    check_names("table_rates", rates, spec.tables)
    rates = {name: on_host_if_cupy(rate, f"table_rates[{name!r}]") for name, rate in rates.items()}
    for name, rate in rates.items():
        if isinstance(rate, bool) or (not isinstance(rate, Real) and getattr(rate, "shape", None) != ()):
            raise InvalidArgument(f"table_rates[{name!r}] is {rate!r}", "expected a number, the learning rate")
        if problems := rate_problems(f"table_rates[{name!r}]", float(rate)):
            raise InvalidArgument(listed(problems), "nothing was sent")
    return tuple(float32(float(rates.get(table.name, FOLLOWS))) for table in spec.tables) if rates else ()
