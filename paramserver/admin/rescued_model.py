"""Reads one model from replayed state machines, as `worker.checkpoint.blocks` reads it from running servers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

import numpy as np

from paramserver.admin.backup_folder import BackupError
from paramserver.model import clocks
from paramserver.model.layout import Layout
from paramserver.model.table_limits import grown, limits_of
from paramserver.numerics.optimizers import Replace
from paramserver.numerics.tables.pages import Page
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.rank_values import RECORDS_KEPT
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.wire.block_runs import runs_of
from paramserver.wire.records import RUN_KEY
from paramserver.worker.checkpoint.contents import Checkpoint, PartialStep, initial_scalars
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
            if key != RUN_KEY
        ]

    def has(self, step: int) -> bool:
        """Return whether exactly this step can be saved. A dense block also keeps its previous weights."""
        return self._spec.mode.asynchronous or (
            all(block.at(step) for block, _ in self._blocks.values())
            and all(one.block_versions[-1].version == step for one in self._parts)
            and all(own[0].step <= step or len(own) < RECORDS_KEPT for _, own in self._tracked)
        )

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
                part.revise_tables(max(limits))
        slots, scalars = tuple(np.zeros(layout.elements, FLOAT) for _ in spec.optimizer.slots), initial_scalars(layout)
        for number, (_, private) in self._blocks.items():
            scalars[number, : len(private.scalars)] = private.scalars
            for flat, values in zip(slots, private.slots, strict=False):
                flat[layout.block_slice(number)] = values
        ahead = runs_of(number for number, (block, _) in sorted(self._blocks.items()) if block.version > step)
        unfinished = ahead and exact and not isinstance(spec.optimizer, Replace)
        ticks = clocks.lowest(block.clocks for one in self._shards for block in one.block_versions)
        steps = ticks or (records_step,) * spec.ranks
        records = (values.newest(one.key, one.rank, steps[one.rank]) for values, (one, *_) in self._tracked)
        rates = max((one.info.steps for one in self._shards), key=lambda one: one.rate_number).rates
        return Checkpoint(
            spec=spec,
            step=step,
            weights=self.weights(step if exact else -1),
            slots=slots,
            scalars=scalars,
            rates=needed_rates(tuple((one.step, one.learning_rate) for one in rates), step),
            origin="the data directories of stopped servers",
            records=tuple(filter(None, records)),
            unfinished=PartialStep(ahead, self.weights()) if unfinished else None,
            tables=tuple(
                asyncio.run(spooled(table, self._pages(at), scratch, lambda _: None, weights_only=False))
                for at, table in enumerate(spec.tables)
            ),
            part_clocks=() if exact else tuple(one.block_versions[-1].clocks for one in self._parts),
        )

    async def _pages(self, table: int) -> AsyncIterator[Page]:
        for store in sorted((one.stores[table] for one in self._parts), key=lambda one: one.buckets.start):
            with store.view(None) as view:
                for page in view.drain() if store.buckets else ():
                    yield page
