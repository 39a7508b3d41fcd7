"""Reads the blocks of a model at a pinned version into the arrays of a checkpoint (R4 pinned-step).

A pin makes the servers keep one version while training continues.

A training job may end in the middle of a step. The blocks that the step has updated are then at the pinned version, and
the others are one version earlier (S6 two-versions). The servers keep the earlier weights of the updated blocks, but
not their earlier optimizer state. The checkpoint therefore stores the weights of the last complete step together with
the updates that were already applied.

For example, block 0 is at version 8 and block 1 at version 7. The checkpoint has step 7 and holds version 7 of both
blocks' weights. It also holds version 8 of block 0, with that version's optimizer state.

For embedding tables, the servers keep both the weights and the optimizer state of the previous step. Tables are
therefore always read at the last complete step.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np

from paramserver.model import clocks
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import floats
from paramserver.numerics.tables.pages import Page
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.wire.block_runs import runs_of
from paramserver.wire.records import Record
from paramserver.worker.checkpoint.contents import PartialStep, initial_rows
from paramserver.worker.checkpoint.file_flat import AnyFlat, FlatSpool, is_large
from paramserver.worker.checkpoint.tables import SavedTable, spooled
from paramserver.worker.cluster.rank_values import RankValueCalls
from paramserver.worker.pull.destination import HeldBlocks
from paramserver.worker.pull.puller import PulledBlock, Puller, PullTarget
from paramserver.worker.tables.pages import PageReader
from paramserver.worker.types.consistency import LINEARIZABLE

Pages: TypeAlias = Callable[..., AsyncIterator[Page]]
"""A function that reads the pages (batches of rows) of one table at the pinned step.

It takes `since=`, as `PageReader.pages` does.
"""
ReadTable: TypeAlias = Callable[[TableSpec, Pages, Callable[[int], None]], Awaitable[Any]]
"""A function that reads one table. It must call its last argument with the size of each page."""

BATCH_BYTES = 32 << 20
"""A large model is pulled and written to its temporary files in batches of this size."""


@dataclass(frozen=True, slots=True)
class Blocks:
    """The arrays for a `Checkpoint`, and the ranks' tracked state (`records`) at the same step."""

    step: int
    weights: AnyFlat
    slots: tuple[AnyFlat, ...]
    scalars: list[tuple[float, ...]]
    records: tuple[Record, ...]
    unfinished: PartialStep | None
    tables: tuple[SavedTable, ...]
    part_clocks: tuple[clocks.Clocks, ...]


class BlockReader:
    """Reads the blocks and tables of one model.

    The constructor's `puller` argument creates a `Puller` from a callback. The `Puller` calls that callback with the
    size of each block that arrives.
    """

    def __init__(
        self,
        layout: Layout,
        puller: Callable[[Callable[[int], None]], Puller],
        values: RankValueCalls,
        *,
        weights_only: bool,
        pin: int = 0,
        pages: PageReader,
        directory: Path,
        read_table: ReadTable | None = None,
    ) -> None:
        """Create a reader.

        `pin` is the ID of the pin. It is needed for an asynchronous model, whose blocks have no common version. The
        reader then requests the blocks by that ID instead of by version (Y4 one-moment).

        `directory` holds the temporary files for table rows and for the arrays of a large model.
        """
        self._pages = pages
        self._directory = directory
        self._read_table: ReadTable = read_table or self._spool
        self._pin = pin if layout.spec.mode.asynchronous else 0
        self._layout = layout
        self._puller = puller
        self._values = values
        self._weights_only = weights_only
        self._slots = 0 if weights_only else len(layout.spec.optimizer.slots)
        self.total_bytes = FLOAT.itemsize * (layout.elements + self._slots * layout.trained_elements)
        self._in_files = read_table is None and is_large(self.total_bytes)

    async def versions(self) -> list[int]:
        """Return the current version of each block, then of each part of the tables. No weights are transferred."""
        found = await self._puller(lambda _: None).versions(consistency=LINEARIZABLE)
        parts = await self._pages.part_versions() if self._layout.spec.tables else []
        return [found[block] for block in range(self._layout.blocks)] + parts

    async def weights(self, version: int) -> Flat:
        """Read one of the two versions that the servers keep without a pin. Raises Gone."""
        weights = np.zeros(self._layout.elements, FLOAT)
        await self._puller(lambda _: None).pull(PullTarget(version=version), weights)
        return weights

    async def read(self, step: int, arrived: Callable[[int], None], updated: Collection[int] = ()) -> Blocks:
        """Read version `step`, waiting for it if necessary. The blocks in `updated` are already at `step + 1`."""
        layout, puller = self._layout, self._puller(arrived)
        pages = partial(self._pages.pages, version=step, state=not self._weights_only, pin=self._pin)
        tables = [await self._read_table(one, partial(pages, at), arrived) for at, one in enumerate(layout.spec.tables)]
        updated = [block for block in updated if block < layout.blocks]
        weights, *slots = (self._new_flat() for _ in range(1 + self._slots))
        scalars = initial_rows(layout)
        ticks: dict[int, clocks.Clocks] = {}

        async def pinned(version: int, blocks: Collection[int], into: AnyFlat) -> None:
            for part, array in enumerate((into, *slots)):
                want = PullTarget(version=version, part=part, pinned=True, numbers=int(any(scalars)))
                if self._pin:
                    want = replace(want, version=None, pin=self._pin)
                wanted = [block for block in blocks if not part or block < layout.trained_blocks]
                for block, one in (await self._pull(puller, want, array, wanted)).items():
                    scalars[block] = one.scalars
                    ticks[block] = clocks.in_scalars(layout.spec, one.scalars)

        await pinned(step, set(range(layout.blocks)).difference(updated), weights)
        unfinished = None
        if updated:
            await self._pull(puller, PullTarget(version=step), weights, updated)
        if updated and not self._weights_only:
            unfinished = PartialStep(runs_of(updated), self._new_flat())
            await pinned(step + 1, updated, unfinished.weights)
        parts = await puller.part_states(PullTarget(pinned=True, pin=self._pin)) if self._pin else {}
        part_clocks = tuple(clocks.in_scalars(layout.spec, parts[block].scalars) for block in sorted(parts))
        steps = clocks.lowest((*ticks.values(), *part_clocks)) or (step,) * layout.spec.ranks
        # A block's frame announces records only if its replica has applied the pin, so always ask the leader.
        records = () if self._weights_only else await self._values.all(steps)
        if self._pin:
            step = min(map(sum, (*ticks.values(), *part_clocks)))
        return Blocks(step, weights, tuple(slots), scalars, records, unfinished, tuple(tables), part_clocks)

    def _new_flat(self) -> AnyFlat:
        elements = self._layout.elements
        return FlatSpool(self._directory, elements) if self._in_files else np.zeros(elements, FLOAT)

    async def _pull(self, puller: Puller, want: PullTarget, into: AnyFlat, blocks: list[int]) -> dict[int, PulledBlock]:
        if not isinstance(into, FlatSpool):
            return await puller.pull(want, into, blocks)
        layout, got, blocks = self._layout, dict[int, PulledBlock](), sorted(blocks)
        count = max(1, BATCH_BYTES // layout.spec.block_bytes)
        for start in range(0, len(blocks), count):
            got |= await puller.pull(want, held := HeldBlocks(), blocks[start : start + count])
            pieces = [(layout.block_slice(block).start, floats(values)) for block, values in held.blocks.items()]
            await asyncio.to_thread(into.write, pieces)
        return got

    async def _spool(self, spec: TableSpec, pages: Pages, arrived: Callable[[int], None]) -> SavedTable:
        def written(size: int) -> None:
            self.total_bytes += size  # The size of a table is not known in advance.
            arrived(size)

        return await spooled(spec, pages(), self._directory, written, weights_only=self._weights_only)
