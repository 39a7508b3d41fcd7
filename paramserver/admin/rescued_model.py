"""Reads one model from replayed state machines, as `worker.checkpoint.blocks` reads it from running servers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from dataclasses import replace
from pathlib import Path

import numpy as np

from paramserver.admin.backup_folder import BackupError
from paramserver.admin.rescue_replay import Limit
from paramserver.model import clocks
from paramserver.model.layout import Layout
from paramserver.model.table_limits import grown, limits_of
from paramserver.numerics.optimizers import Replace
from paramserver.numerics.tables.pages import Page
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.shard.machine.commands import ReviseTables
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.rank_values import RECORDS_KEPT, RankValues
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.wire import record_parts
from paramserver.wire.block_runs import runs_of
from paramserver.wire.records import UNSAVED_KEYS, Record
from paramserver.worker.checkpoint.contents import Checkpoint, PartialStep, initial_rows, padded, per_tensor_in
from paramserver.worker.checkpoint.save import needed_rates
from paramserver.worker.checkpoint.tables import spooled


class RescuedModel:
    """The shards of a model. The constructor raises `BackupError` if one is missing."""

    def __init__(self, model: ModelRecord, machines: Iterable[ShardMachine]) -> None:
        self._spec, self._layout = model.spec, Layout(model.spec)
        found = {one.group: one.shards[model.model] for one in machines if model.model in one.shards}
        found = {group: one for group, one in found.items() if one.info.is_open}
        self._shards = shards = sorted(found.values(), key=lambda one: one.info.create.part)
        self._parts = [one for one in shards if isinstance(one, TableShard)]
        self._blocks = {
            block: (one.block_versions[at], one.private[at])
            for one in shards
            for at, block in enumerate(one.info.numbers)
        }
        if not shards or len(self._blocks) < self._layout.blocks or len(self._parts) < shards[0].info.create.parts:
            groups = ", ".join(str(group) for group in model.groups if group not in found)
            where = f"group {groups}" if groups else "some group"
            raise BackupError(f"its data in {where} did not survive", "add the directory of another server")
        self.lowest = min(one.lowest_version for one in shards)
        self.highest = max(one.highest_version for one in shards)
        self._tracked = [
            (one.values, own)
            for one in shards
            for key, ranks in one.values.tracked.items()
            for own in ranks.values()
            if key not in (*UNSAVED_KEYS, *record_parts.PART_KEYS)
        ]

    def problem_at(self, limit: Limit) -> str:
        """Return why the model cannot be saved exactly at this limit, or an empty string."""
        if self._spec.mode.asynchronous:
            reached = clocks.lowest(self._clocks) == limit.clocks
        else:
            # A dense block also keeps its previous weights, and a table can undo its last step.
            reached = all(block.at(limit.step) for block, _ in self._blocks.values()) and all(
                store.step == limit.step or store.previous_view(limit.step) is not None
                for part in self._parts
                for store in part.stores
            )
        if not reached:
            return f"its parts are at versions {self.lowest} to {self.highest}"
        for _, own in self._tracked:
            step = limit.step_of(own[0].rank)
            if own[0].step > step and len(own) >= RECORDS_KEPT:
                return f"the tracked state of step {step} did not survive"
        return ""

    @property
    def _clocks(self) -> list[clocks.Clocks]:
        return [block.clocks for one in self._shards for block in one.block_versions]

    def weights(self, step: int = -1) -> Flat:
        """Return each block's weights at `step`, or else its newest weights."""
        flat = np.zeros(self._layout.elements, FLOAT)
        for number, (block, _) in self._blocks.items():
            flat[self._layout.block_slice(number)] = (block.at(step) or (block.weights,))[0]
        return flat

    def checkpoint(self, step: int, records_step: int, scratch: Path) -> Checkpoint:
        """Return the model at `step`, with the ranks' tracked state at `records_step`."""
        spec, layout, exact = self._spec, self._layout, not self._spec.mode.asynchronous
        if len(limits := {limits_of(spec), *(limits_of(one.info.create.spec) for one in self._parts)}) > 1:
            spec = grown(spec, max(limits))  # Only some groups had raised `max_rows`.
            for part in self._parts:
                create = part.info.create
                part.revise_tables(ReviseTables(model=create.model, generation=create.generation, max_rows=max(limits)))
        slots, scalars = tuple(np.zeros(layout.elements, FLOAT) for _ in spec.optimizer.slots), initial_rows(layout)
        for number, (_, private) in self._blocks.items():
            scalars[number] = private.scalars
            for flat, values in zip(slots, private.slots, strict=False):
                flat[layout.block_slice(number)] = values
        ahead = runs_of(number for number, (block, _) in sorted(self._blocks.items()) if block.version > step)
        unfinished = ahead and exact and not isinstance(spec.optimizer, Replace)
        ticks = clocks.lowest(self._clocks)
        steps = ticks or (records_step,) * spec.ranks
        records = (_newest(values, one, steps[one.rank]) for values, (one, *_) in self._tracked)
        rates = max((one.info.steps for one in self._shards), key=lambda one: one.rate_number).rates
        return Checkpoint(
            spec=spec,
            step=step,
            weights=self.weights(step if exact else -1),
            slots=slots,
            scalars=padded(scalars),
            per_tensor=per_tensor_in(layout, scalars),
            rates=needed_rates(tuple((one.step, one.learning_rate) for one in rates), step),
            origin="the data directories of stopped servers",
            records=tuple(filter(None, records)),
            unfinished=PartialStep(ahead, self.weights()) if unfinished else None,
            tables=tuple(
                asyncio.run(spooled(table, self._pages(at, step), scratch, lambda _: None, weights_only=False))
                for at, table in enumerate(spec.tables)
            ),
            part_clocks=() if exact else tuple(one.block_versions[-1].clocks for one in self._parts),
        )

    def mixed_checkpoint(self, records_step: int, scratch: Path) -> Checkpoint:
        """Return the newest state of every block, labeled with the highest step so that training can resume."""
        checkpoint = self.checkpoint(self.highest, records_step, scratch)
        if not self._spec.mode.asynchronous:
            return checkpoint
        # Every block gets each rank's highest clock, so that the rank can resume (Y2 half-a-push).
        highest = tuple(map(max, zip(*self._clocks, strict=True)))
        for number, (_, private) in self._blocks.items():
            checkpoint.scalars[number, : len(private.scalars)] = clocks.ending(private.scalars, highest)
        newest = (_newest(values, one, highest[one.rank]) for values, (one, *_) in self._tracked)
        part_clocks = (highest,) * len(self._parts)
        return replace(checkpoint, step=sum(highest), part_clocks=part_clocks, records=tuple(filter(None, newest)))

    async def _pages(self, table: int, step: int) -> AsyncIterator[Page]:
        for store in sorted((one.stores[table] for one in self._parts), key=lambda one: one.buckets.start):
            previous = None if self._spec.mode.asynchronous else store.previous_view(step)
            with previous or store.view(None) as view:
                for page in view.drain() if store.buckets else ():
                    yield page


def _newest(values: RankValues, like: Record, step: int) -> Record | None:
    """Return the newest complete record with the key and rank of `like`, as of `step`."""
    if (head := values.newest(like.key, like.rank, step)) is None:
        return None
    return record_parts.joined(head, [values.newest(key, head.rank, head.step) for key in record_parts.part_keys(head)])
