"""Gives a `Subscriber` access to the embedding tables of a model that is trained on the servers.

The subscriber keeps either a cache or a copy of each table. A cache fetches rows on demand with linearizable lookups. A
copy holds all rows. To update a copy, the subscriber pins a step so that the servers keep it (R4 pinned-step). It then
downloads only the rows that changed or were evicted since the previous update.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from paramserver.errors import Closed, Gone, InvalidArgument
from paramserver.numerics.tables.keys import HASH, Distinct, Hashes
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import Flat
from paramserver.worker.checkpoint.blocks import Pages
from paramserver.worker.checkpoint.save import Saver
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.publish.table_readers import CachedTable, TableCopy, TableReader
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.types.consistency import LINEARIZABLE, Consistency
from paramserver.worker.types.tensors import Tensors

if TYPE_CHECKING:
    from paramserver.worker.api.model.model import Model

CACHE_ROWS = 100_000
REFRESH_S = 1.0

Step = tuple[Tensors | None, Mapping[str, TableReader]]


class RowsGone(Closed):
    """The rows of a version can never be read again, because their model or table was deleted or replaced."""


def _read_linearizably(model: Model, table: str, keys: Distinct) -> Any:
    return model.tables.lookup({table: keys}, consistency=LINEARIZABLE)[table]


class TableFollowing:
    def __init__(self, to: PublishingContext, cache_rows: int, refresh_s: float, *, copies: bool) -> None:
        """Validate the options. Raises InvalidArgument."""
        if isinstance(cache_rows, bool) or not isinstance(cache_rows, int) or cache_rows < 0:
            raise InvalidArgument(f"cache_rows {cache_rows!r}", "expected an integer of at least 0")
        if isinstance(refresh_s, bool) or not isinstance(refresh_s, int | float) or not 0 <= refresh_s < math.inf:
            raise InvalidArgument(f"refresh_interval {refresh_s!r}", "expected a finite number of seconds, at least 0")
        self._to, self._cache_rows, self._refresh_s, self._copies = to, cache_rows, refresh_s, copies
        self._model: Model | None = None
        """The model handle that `_tables` were read from. If the model is loaded from a checkpoint or recreated, the
        subscriber opens a new handle, and the tables must be read again.
        """
        self._tables: Mapping[str, TableReader] = {}
        self._step: int | None = None
        """The step at which the copies were last updated."""
        self._updated_s = -math.inf
        self._turn = asyncio.Lock()
        self._saver: Saver | None = None
        self.received = 0
        """The bytes of rows and evictions that the copies have received."""
        self.read_rows: Callable[[Model, str, Distinct], Any] = _read_linearizably
        """Reads the rows that a cache lacks."""

    @property
    def cached_model(self) -> Model | None:
        """The handle from which the newest caches read, or None if there are no caches."""
        return None if self._copies else self._model

    def start(self, model: Model, dense: Tensors | None, timeout: float, *, edited: bool) -> Future[Step]:
        """Start reading the tables. The future returns the dense weights and the tables.

        `dense` holds the dense weights that the caller has already read, or is None if the model has been replaced
        since. With caches, the future returns `dense` unchanged. With copies, the dense weights are read again, at the
        same step as the tables. If rows were `edited`, the caches forget theirs.
        """
        if model is not self._model:
            self._model, self._step = model, None
            self._tables = {} if self._copies else self._caches(model)
        for table in self._tables.values():
            if edited and isinstance(table, CachedTable):
                table._forget()

        async def work() -> Step:
            if not self._copies:
                return dense, self._tables
            async with self._turn:
                self._saver = None
                await asyncio.sleep(self._updated_s + self._refresh_s - time.monotonic())
                return await self._update(model)

        return model._calls.start(work(), timeout, f"reading the tables of {model.name!r}", self._why)

    def _why(self) -> str:
        if self._saver is not None:
            return self._saver.why()
        return f"a copy is updated only once per refresh_interval of {self._refresh_s:g} s" if self._copies else ""

    def _caches(self, model: Model) -> dict[str, TableReader]:
        def fetch(name: str, hashes: Hashes) -> Flat:
            keys = Distinct(hashes, np.empty(0, np.int32))
            try:
                return cast(Flat, self.read_rows(model, name, keys))
            except Closed:
                if model._calls.closed or not model._handle.closed:
                    raise
                cause = f"the rows of this version are gone, because model {model.name!r} was deleted or replaced"
                raise RowsGone(cause, "use a newer version, or keep a copy of the tables instead of a cache") from None

        return {
            spec.name: CachedTable(spec, partial(fetch, spec.name), self._cache_rows, self._refresh_s)
            for spec in model.spec.tables
        }

    async def _update(self, model: Model) -> Step:
        to, described = self._to, model._reader.model
        # The partitions of an asynchronous model share no common step, so its tables are always read in full.
        before, since = self._tables, None if described.spec.mode.asynchronous else self._step

        async def read(spec: TableSpec, pages: Pages, arrived: Callable[[int], None]) -> TableCopy:
            async def after(copy: Any, since: int | None) -> TableCopy:
                changes = []
                async for page in pages(since=since):
                    changes.append(page)
                    self.received += page.hashes.nbytes + page.values.nbytes + page.evicted.nbytes
                    arrived(0)
                return await to.aside(partial(copy._after, changes))

            try:
                if since is not None:
                    return await after(before[spec.name], since)
            except Gone:  # The servers no longer know all evictions since that step, so read the whole table instead.
                pass
            return await after(TableCopy(spec), None)

        saver = self._saver = Saver(
            network=to.network, cluster=to.cluster, routes=to.routes, catalogue=to.catalogue, replicas=to.replicas
        )
        saver.weights_only, saver.read_table = True, read
        found = await saver.run_model(described, None, lambda _done, _total: None)
        dense = Tensors(model._reader.layout, found.weights)
        dense.version = found.step
        tables = {table.spec.name: cast(TableCopy, table) for table in found.tables}
        if model is self._model:
            self._tables, self._step, self._updated_s = tables, found.step, time.monotonic()
        return dense, tables


def start_edits(model: Model, timeout: float) -> Future[int]:
    """Start counting the commands that have written or deleted rows of this generation."""

    async def work() -> int:
        return sum(await model.tables._model.editor.counts(model._reader.model))

    return model._calls.start(work(), timeout, f"pull of {model.name!r}", model.why)


def start_version(
    model: Model, newer_than: int, timeout: float, consistency: Consistency = LINEARIZABLE
) -> Future[Any]:
    """Start a check for a newer step of a model that has only tables, like `pull_later(if_newer_than=)`.

    The future returns empty `Tensors` that carry the version, or None if there is no newer step.
    """

    async def work() -> Tensors | None:
        reader = model._reader
        found = await reader.rows.read([np.empty(0, HASH)] * len(model.spec.tables), PullTarget(None, 0, consistency))
        empty = Tensors(reader.layout)
        empty.version = found.version
        return empty if found.version > newer_than else None

    return model._calls.start(work(), timeout, f"pull of {model.name!r}", model.why)
