"""Sends the initial rows of a new model's tables, under the model's initialization lease (M3 initial-values-once)."""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any, TypeAlias

import numpy as np

from paramserver.common.errors import Reason, Refusal
from paramserver.errors import InvalidArgument
from paramserver.model import clocks
from paramserver.numerics.tables.keys import distinct
from paramserver.numerics.tables.optimizers import pretrained
from paramserver.numerics.tables.pages import PAGE_BYTES, STEP, Page
from paramserver.numerics.tables.spec import TableSpec
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.cluster.catalogue import Description
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.leader_calls import LeaderCalls
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.tables.arrays import check_names, pair_of
from paramserver.worker.transport.network import Method, Network
from paramserver.worker.transport.refusals import LeaseGone, to_error
from paramserver.worker.transport.retry import note_transfer

InitialRows: TypeAlias = Mapping[str, tuple[Any, Any] | Callable[[], Iterable[Any]] | str | os.PathLike[str]]
"""Maps each table name to a (keys, rows) pair, a file path, or a function that returns an iterator of pairs or pages.
If the lease is lost, the upload starts over and calls the function again.
"""

log = logging.getLogger("paramserver")


def check_initial_rows(rows: InitialRows | None, tables: Sequence[TableSpec], *, with_initial: bool) -> None:
    """Check what can be checked without reading any rows. Raises InvalidArgument."""
    if rows is None:
        return
    check_names("initial_rows", rows, tables)
    if rows and not with_initial:
        raise InvalidArgument("initial_rows without initial", "the client that sends the initial weights sends both")
    for name, given in rows.items():
        if not callable(given) and (not isinstance(given, tuple | list) or len(given) != 2):
            hint = "expected a path, a pair of keys and rows, or a function that returns an iterator of such pairs"
            raise InvalidArgument(f"initial_rows of table {name!r}: {type(given).__name__}", hint)


class RowLoader:
    """Sends initial rows. `aside` runs the user's functions without blocking the event loop."""

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        routes: Routes,
        aside: Callable[[Callable[[], Any]], Awaitable[Any]],
        rows: InitialRows,
        part_clocks: Sequence[clocks.Clocks] = (),
    ) -> None:
        self._part_clocks = part_clocks
        self._network = network
        self._cluster = cluster
        self._routes = routes
        self._aside = aside
        self._rows = rows

    async def load(self, model: Description, epoch: int) -> None:
        """Send all rows and wait until they are committed. Raises LeaseGone, InvalidArgument, or a user function's
        error.
        """
        for position, table in enumerate(model.spec.tables):
            if table.name in self._rows:
                pages, numbers = pages_of(table, self._rows[table.name]), count()
                while (page := await self._aside(partial(next, pages, None))) is not None:
                    await all_of(self._send(model, epoch, position, page, part) for part in range(model.parts))
                    note_transfer(("rows", position, next(numbers)))

    async def _send(self, model: Description, epoch: int, position: int, page: Page, part: int) -> None:
        table, group = model.spec.tables[position], model.shards[part].group
        ticks = clocks.of_parts(self._part_clocks, model.parts)[part]
        updates = clocks.updates_of_part(page.updates, self._part_clocks, ticks)
        share = replace(page.within(table, table.part(part, model.parts)), updates=updates).encode()
        load = pb.LoadRows(model=model.model, generation=model.generation, epoch=epoch, table=position, page=share)
        load.clocks = np.array(ticks, "<u8").tobytes()
        request = pb.LoadRowsRequest(cluster=self._cluster.identity, group=group, load=load)
        try:
            await LeaderCalls(self._network, self._cluster, self._routes, group).call(Method.LOAD_ROWS, request)
        except Refusal as refusal:
            if refusal.reason in (Reason.STALE_LEASE, Reason.ALREADY_OPEN):
                raise LeaseGone(f"the initialization lease is gone: {refusal.message}") from None
            raise to_error(refusal) from None


def pages_of(table: TableSpec, given: Any, what: str = "initial rows") -> Iterator[Page]:
    size = max(1, PAGE_BYTES // (16 + 4 * table.width))
    expires = bool(table.expire_after_steps) and what == "initial rows"
    for chunk in given() if callable(given) else [given]:
        if isinstance(chunk, Page):
            yield chunk
            continue
        keys, rows = pair_of(table, chunk, what)
        found = distinct(keys)
        if len(found.hashes) < len(keys):
            repeated = keys[np.bincount(found.inverse)[found.inverse] > 1][0]
            raise InvalidArgument(f"{what} of table {table.name!r}: key {repeated} is repeated")
        if expires and rows.any():
            expires = False
            log.warning(
                "table %r has initial rows and expire_after_steps=%d: a pretrained row that is not updated for that "
                "many steps is evicted, and its key gets a random initial value",
                table.name,
                table.expire_after_steps,
            )
        order = found.inverse.argsort()
        for start in range(0, len(keys), size):
            hashes, values = found.hashes[start : start + size], rows[order[start : start + size]]
            if not (finite := np.isfinite(values).all(axis=1)).all():
                key = keys[order[start + finite.argmin()]]
                raise InvalidArgument(f"{what} of table {table.name!r}: the row of key {key} is not finite")
            yield Page(hashes, np.zeros(len(hashes), STEP), pretrained(table.optimizer, values))
