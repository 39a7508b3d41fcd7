"""Reads all stored rows of a table in pages, from any replica (R4 pinned-step).

The caller must hold a pin, which makes the servers keep one version of the model. Pages are identical on every replica,
so a read resumes on another replica if its server fails.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, cast

from paramserver.common.checksum import crc32c
from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.errors import Gone, ProtocolError
from paramserver.net.lanes import VERSION as LANE
from paramserver.numerics.tables.batches import RowGradients
from paramserver.numerics.tables.pages import Page
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame
from paramserver.wire.table_frames import pack_keys
from paramserver.worker.cluster.catalogue import ShardLocation
from paramserver.worker.pull.blocks import ChecksumMismatch
from paramserver.worker.pull.puller import ATTEMPT_TIMEOUT_S, Puller, PullTarget, _Order, _Silent

GONE_RETRIES, GONE_RETRY_S = 20, 0.5
"""A Gone error is retried, because the reachable replicas may not have applied the pin yet, or may have been restored
from a later snapshot.
"""
SILENCE_S = 5.0
"""How long to wait for a response. It is longer than for a pull, because a replica sorts the rows before it sends the
first page.
"""


@dataclass(slots=True)
class _Exchange:
    request: pb.LookupRequest
    response: BlockFrame | None = None


class PageReader(Puller):
    """Reads the pages of one model. Its calls have no timeout, so the caller must cancel them."""

    async def pages(
        self, table: int, version: int, *, since: int | None = None, state: bool = True, pin: int = 0
    ) -> AsyncIterator[Page]:
        """Yield the rows of the table with index `table` in ascending hash order, in at least one page.

        `version` must be pinned. For an asynchronous model, pass the pin's number as `pin` instead. With `since`, yield
        only the changes and evictions from step `since` on. If `state` is false, omit the optimizer state. Raises Gone
        if the pin has expired or `since` is too old.
        """
        model = self._model()
        spec = model.spec.tables[table]
        for part in sorted(range(model.parts), key=lambda part: spec.part(part, model.parts).start):
            start = 0 if spec.part(part, model.parts) else None
            while start is not None:
                wanted = pb.PageRequest(table=table, start=start, since=since, state=state)
                frame = await self._pinned(part, version, wanted, pin)
                try:
                    page = Page.decode(spec, frame.payload)
                except ValueError as error:
                    raise ProtocolError(f"a server sent an invalid page: {error}") from None
                start = page.next
                yield page

    async def part_versions(self) -> list[int]:
        """Return the current version of each partition of the tables, confirmed by a majority."""
        model = self._model()
        keys = pack_keys([RowGradients.empty(table).hashes for table in model.spec.tables])
        options = {"min_version": 0, "linearizable": True, "keys": keys}
        return [(await self._ask(part, **options)).version for part in range(model.parts)]

    async def _pinned(self, part: int, version: int, wanted: pb.PageRequest, pin: int) -> BlockFrame:
        which = {"min_version": 0, "pin": pin} if pin else {"version": version}
        for attempt in itertools.count():
            try:
                frame = await self._ask(part, page=wanted, lane=LANE, **which)
                break
            except Gone as gone:
                if attempt == GONE_RETRIES or gone.condition == Condition.CHANGES_GONE:
                    raise
            await asyncio.sleep(GONE_RETRY_S)
        if frame.version != version and not pin:
            raise ProtocolError(f"a server sent rows of version {frame.version}", f"expected version {version}")
        return frame

    async def _ask(self, part: int, **options: Any) -> BlockFrame:
        model, block = self._model(), self._layout.blocks + part
        shard = model.shards[part]
        exchange = _Exchange(
            pb.LookupRequest(
                cluster=self._cluster.identity,
                group=shard.group,
                model=model.model,
                generation=model.generation,
                placement_epoch=model.placement_epoch,
                block=block,
                **options,
            )
        )
        await self._piece(shard, {block}, _Order(PullTarget(), cast(Any, exchange), {}))
        self.problems.pop(shard.group, None)
        assert exchange.response is not None
        return exchange.response

    def _candidates(self, group: int, asked: set[str]) -> list[str]:
        # A replica must sort the rows before it serves them. Keep using the same replica for as long as it responds, so
        # that the rows are sorted only once.
        candidates = super()._candidates(group, asked)
        return [self._last[group]] if self._last.get(group) in candidates else candidates

    @cached_property
    def _last(self) -> dict[int, str]:
        return {}

    async def _attempt(
        self, address: str, shard: ShardLocation, missing: set[int], order: _Order, silence_s: float
    ) -> None:
        exchange, request = cast(_Exchange, order.target), pb.LookupRequest()
        request.CopyFrom(exchange.request)
        silence_s = max(silence_s, SILENCE_S)
        async with contextlib.aclosing(self._network.pull(address, request, ATTEMPT_TIMEOUT_S)) as frames:
            try:
                async with asyncio.timeout(silence_s):
                    frame = await anext(frames, None)
            except TimeoutError:
                raise _Silent(f"{address} sent nothing for {silence_s:.2g} s") from None
            if frame is None:
                raise Refusal(Reason.NOT_READY, f"{address} ended the read early")
            if crc32c(frame.payload) != frame.crc:
                raise ChecksumMismatch(f"rows of version {frame.version} arrived corrupt", "they are requested again")
            exchange.response = replace(frame, payload=bytes(frame.payload))
        self._last[shard.group] = address
