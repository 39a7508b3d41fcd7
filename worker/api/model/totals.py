"""Reads how far a model has been trained, for `Model.totals` and `paramserver model show`."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import dataclass

from paramserver.errors import Unavailable
from paramserver.model import clocks
from paramserver.numerics.tables.optimizers import RowOptimizer
from paramserver.wire import table_usage
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.cluster.awaited_ranks import status_of
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.pull.puller import PulledBlock
from paramserver.worker.reader import Reader
from paramserver.worker.tables.names import places
from paramserver.worker.transport.retry import Backoff, BackoffOptions

BACKOFF = BackoffOptions(first_ms=50, most_ms=100)


@dataclass(frozen=True, slots=True)
class Totals:
    """The result of `Model.totals`.

    Attributes:
        pushes: In asynchronous training, the complete pushes of all ranks. Otherwise, the complete steps or rounds.
        rows: The number of stored rows of each table, by name.
        optimizers: The optimizer of each table, by name.
    """

    pushes: int
    rows: dict[str, int]
    optimizers: dict[str, RowOptimizer]


def start_totals(handle: Handle, timeout: float | None) -> Future[Totals]:
    handle.check()

    async def work(reader: Reader) -> Totals:
        optimizers = {name: place.spec.optimizer for name, place in places(reader.model.spec.tables).items()}
        backoff = Backoff(BACKOFF)
        while True:
            blocks = (await reader.block_states()).values()
            rows = await _rows(reader, {one.source for one in blocks}) if optimizers else {}
            if rows is not None:
                return Totals(_pushes(reader, blocks), rows, optimizers)
            await asyncio.sleep(backoff.next_s())

    return handle.calls.start(handle.following.read((), work), timeout, f"totals of {handle.name!r}", handle.why)


def start_pushes(handle: Handle, timeout: float | None) -> Future[int]:
    async def work(reader: Reader) -> int:
        return _pushes(reader, (await reader.block_states()).values())

    return handle.calls.start(work(handle.reader), timeout, f"pushes of {handle.name!r}", handle.why)


def _pushes(reader: Reader, blocks: Collection[PulledBlock]) -> int:
    if reader.model.spec.mode.asynchronous:
        return sum(clocks.lowest(one.clocks for one in blocks))
    return min(one.version for one in blocks)


async def _rows(reader: Reader, confirmed: Collection[str]) -> dict[str, int] | None:
    """Count the rows. Return None without a report from each server in `confirmed`, because the others may lag."""
    servers = reader.servers
    statuses = await asyncio.gather(*(status_of(reader.network, address) for address in servers))
    if not {address for address, status in zip(servers, statuses, strict=True) if status.groups}.issuperset(confirmed):
        return None
    usage = table_usage.totals(group for status in statuses for group in status.groups)
    found = {one.table: one for one in usage if one.model == reader.model.model and not one.other_parts}
    rows: dict[str, int] = {}
    for table in reader.model.spec.tables:
        if (own := found.get(table.name)) is None:
            cause = f"some servers did not report the rows of table {table.name!r}"
            raise Unavailable(cause, "check them with `paramserver status`, and try again")
        rows |= {name: count for name, _, count in own.members} or {table.separate[0].name: own.rows}
    return rows
