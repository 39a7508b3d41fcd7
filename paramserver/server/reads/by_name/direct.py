"""Serves a small lookup in few calls, on a node that has a replica of group 0 and of each of the model's parts.

One round confirms the model's name and all its parts. Anything unusual is left to the general path, which also reports
all errors, because the model that this node remembers may be outdated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import GroupId
from paramserver.numerics.tables.keys import hashed
from paramserver.server.calls.pace import Pace
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.observe.load import Load
from paramserver.server.reads.by_name.attempts import Attempts
from paramserver.server.reads.by_name.models import NamedModel, Names
from paramserver.server.reads.by_name.probes import Probes
from paramserver.server.reads.by_name.reads import RowsRead
from paramserver.server.reads.by_name.replicas import Progress
from paramserver.server.reads.by_name.routing import Router
from paramserver.server.reads.freshness import Confirmation, Freshness
from paramserver.server.reads.local_rows import INLINE_BYTES_MAX, NOTHING_CONFIRMED, LocalRows
from paramserver.v1.reader_pb2 import GetRowsRequest
from paramserver.wire.prepared import LINEARIZABLE, Request


class DirectRows:
    def __init__(
        self,
        names: Names,
        router: Router,
        freshness: Freshness,
        probes: Probes,
        rows: LocalRows,
        pace: Pace,
        load: Load,
    ) -> None:
        self._names = names
        self._router = router
        self._freshness = freshness
        self._probes = probes
        self._rows = rows
        self._pace = pace
        self._load = load

    async def respond(
        self, model: NamedModel, request: GetRowsRequest, progress: Progress, attempts: Attempts
    ) -> tuple[bytes, int] | None:
        """Return the encoded response and its age in milliseconds, or None if the caller must take the general path."""
        groups, node = (CATALOGUE_GROUP, *model.groups), self._router.node
        for group in groups:
            if progress.sources.get(group, node) != node or not self._router.prefers_own(group, attempts.arrived_s):
                return None
        try:
            read = RowsRead(model, request)
            if read.size_bytes > INLINE_BYTES_MAX:
                return None
            lookup = Request(
                flags=0 if request.bounded_ms else LINEARIZABLE,
                bounded_ms=request.bounded_ms,
                wanted=[(part, progress.version, 0) for part in range(len(model.groups))],
                clocks=(),
                keys=[(position, hashed(keys)) for position, keys in read.keys],
            )
            if not request.bounded_ms:
                confirmed = await self._probes.confirm_all(groups, attempts.silence_s)
            elif found := self._read(read, lookup, progress, attempts, NOTHING_CONFIRMED):
                return found
            else:
                async with asyncio.timeout(attempts.silence_s):  # Later bounded reads reuse only a read index.
                    confirmed = await self._freshness.confirm_all(groups)
            await self._pace.turn()
            return self._read(read, lookup, progress, attempts, confirmed)
        except Refusal, TimeoutError:
            return None

    def _read(
        self,
        read: RowsRead,
        lookup: Request,
        progress: Progress,
        attempts: Attempts,
        confirmed: Mapping[GroupId, Confirmation],
    ) -> tuple[bytes, int] | None:
        model = read.model
        named_s = self._names.confirmed_since(model, attempts.named_since_s, confirmed.get(CATALOGUE_GROUP))
        if named_s is None or (rows := self._rows.at_once(model.tables, lookup, confirmed)) is None:
            return None
        progress.version = min(part.version for part in rows.parts)
        for block, part in enumerate(rows.parts, model.layout.blocks):
            progress.floors[block] = part.newest, part.edits
        progress.sources = dict.fromkeys(model.groups, self._router.node)
        self._load.stream(model.groups[0], model.model).pulled(read.size_bytes)
        age_ms = attempts.age_ms(named_s, rows.age_ms)
        return read.response(rows.values, progress.version, age_ms), age_ms
