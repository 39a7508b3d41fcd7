"""Reads rows of one model from this node's replicas, for keys in any order (T3 lookups-change-nothing).

`PullService` decides whether a replica's version, clocks and consistency suffice, exactly as it does for `Lookup` and
`Pull`. A request that needs no waiting is served by `at_once`, without a task. Once a part has served a model, it
checks only what can change from one request to the next.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import field, replace
from functools import partial
from typing import NamedTuple

import numpy as np

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.calls.futures import result_of
from paramserver.server.calls.handlers import SERVER_DEADLINE_MS
from paramserver.server.peers.groups import Groups
from paramserver.server.reads.freshness import Confirmation
from paramserver.server.reads.pull import PullRequirement, PullService, checked
from paramserver.server.rpc.tables import INLINE_BYTES_MAX, LOOKUP_THREAD, check_edits, reject_if_behind, rows_gone
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.server.shard.machine.tables.store.row_store import StepGone
from paramserver.wire.prepared import EXACT, LINEARIZABLE, ROWS_BYTES_MAX, PartRead, Request

LOCK_S = 0.001
"""How long the event loop waits for an update to release a table. A small update ends sooner than the lookup could be
passed to a thread and back.
"""
NOTHING_CONFIRMED: Mapping[GroupId, Confirmation] = {}


@dataclass(frozen=True, slots=True, kw_only=True)
class TableModel:
    """Identifies the tables of one generation of a model. `groups` has the group of each part."""

    model: int
    generation: int
    placement_epoch: int
    groups: tuple[GroupId, ...]
    blocks: int
    """The number of dense blocks, which precede the blocks that represent the parts."""
    tables: Sequence[TableSpec]
    served: dict[int, _Served] = field(default_factory=dict, compare=False)
    """The local parts that have passed all checks for this model."""


@dataclass(frozen=True, slots=True)
class Rows:
    """The rows of all keys of a request, in their order, and the state of each wanted part."""

    values: Flat
    age_ms: int
    parts: list[PartRead]


class _Served(NamedTuple):
    """Identifies a shard that has passed all checks. An idle connection must not keep a deleted shard in memory."""

    group: GroupId
    block: int
    create: object
    """The shard's record of its model, generation and placement."""


@dataclass(frozen=True, slots=True)
class _Ready:
    """A part whose replica satisfies a request now."""

    shard: TableShard
    version: int
    age_ms: int
    applied: int


class LocalRows:
    """Serves lookups of all models. Use it only on the event loop."""

    def __init__(self, groups: Groups, replicas: Mapping[GroupId, ShardLeader], puller: PullService) -> None:
        self._groups = groups
        self._replicas = replicas
        self._puller = puller
        self._on_thread = 0
        """The number of lookups that the lookup thread has yet to finish."""

    def at_once(
        self, model: TableModel, request: Request, confirmed: Mapping[GroupId, Confirmation] = NOTHING_CONFIRMED
    ) -> Rows | None:
        """Return the rows, or None if the caller must use `later`. Raises `Refusal`.

        `confirmed` has the confirmations that began after a linearizable request had arrived.
        """
        size = rows_bytes(model, request)
        if size > INLINE_BYTES_MAX:
            return None
        ready = []
        for part, version, edits in request.wanted:
            one = self._still_ready(model, request, part, version) or self._checked(
                model, request, part, version, confirmed
            )
            if one is None or (edits and one.shard.edits.count < edits):
                return None
            ready.append(one)
        # If lookups are already queued, a long update holds the lock, and waiting for it would only stall the loop.
        rows = _gather(model, request, ready, size, lock_s=0 if self._on_thread else LOCK_S)
        if isinstance(rows, Refusal):
            raise rows
        return rows

    def _checked(
        self, model: TableModel, request: Request, part: int, version: int, confirmed: Mapping[GroupId, Confirmation]
    ) -> _Ready | None:
        """Apply all checks to a part, and return it if it satisfies the request now. Raises `Refusal`."""
        wanted = _requirement(model, request, part, version)
        if (found := self._puller.available(wanted, confirmed.get(wanted.group))) is None:
            return None
        ready = self._ready(wanted, part, *found)
        model.served[part] = _Served(wanted.group, wanted.blocks[0], ready.shard.info.create)
        return ready

    def _still_ready(self, model: TableModel, request: Request, part: int, version: int) -> _Ready | None:
        """Return a part that has served this model before, if its current state satisfies the request."""
        if (served := model.served.get(part)) is None or request.flags & LINEARIZABLE:
            return None
        group, block, create = served
        hosted, replica = self._groups.hosted.get(group), self._replicas.get(group)
        if hosted is None or replica is None or (applied := hosted.handle.readable_index()) is None:
            return None
        shard = hosted.machine.shards.get(model.model)
        if shard is None or shard.info.create is not create:
            return None
        age_ms = self._puller.age_within(group, request.bounded_ms) if request.bounded_ms else 0
        current = shard.block_versions[-1]
        if age_ms is None or (request.flags & EXACT and (current.version != version or shard.asynchronous)):
            return None
        if not replica.serves_at_once(model.model, block, current, version, request.clocks):
            return None
        return _Ready(shard, current.version, age_ms, applied)

    async def later(
        self,
        model: TableModel,
        request: Request,
        confirmed: Mapping[GroupId, Confirmation] = NOTHING_CONFIRMED,
        *,
        reserve: Callable[[int], Awaitable[object]],
    ) -> Rows:
        """Wait until the replicas satisfy the request, and return the rows. Raises `Refusal`.

        `reserve(size)` is awaited before large rows are read. It must hold that much memory until they are sent.
        """
        size = rows_bytes(model, request)
        wanted = [checked(_requirement(model, request, part, version)) for part, version, _ in request.wanted]
        confirmed = confirmed or await self._catch_up(request, wanted)
        if (rows := self.at_once(model, request, confirmed)) is not None:
            return rows
        ready = []
        for one, (part, _, edits) in zip(wanted, request.wanted, strict=True):
            reject_if_behind(self._replicas.get(one.group), one)
            ready.append(await self._when_ready(one, part, confirmed.get(one.group)))
            check_edits(ready[-1].shard, edits)
        found = None
        if size <= INLINE_BYTES_MAX:
            found = _gather(model, request, ready, size, lock_s=0)
        else:
            await reserve(size)
        if found is None:
            found = await self._on_lookup_thread(wanted[0].group, partial(_gather, model, request, ready, size))
        if isinstance(found, Refusal):
            raise found
        return found

    async def _when_ready(self, wanted: PullRequirement, part: int, confirmed: Confirmation | None) -> _Ready:
        """Wait until a part satisfies the request. Raises `Refusal`."""
        # The replica may apply a step after the version is chosen. A quorum read must not count that step (R11).
        hosted = self._groups.hosted.get(wanted.group)
        applied = 0 if hosted is None else hosted.handle.readable_index() or 0
        async with contextlib.aclosing(self._puller.frames(wanted, None, confirmed)) as pulled:
            head = await anext(pulled)
        ready = self._ready(wanted, part, head.version, head.age_ms)
        return replace(ready, applied=min(applied, ready.applied))

    async def _catch_up(self, request: Request, wanted: list[PullRequirement]) -> Mapping[GroupId, Confirmation]:
        """Confirm the groups of a linearizable request, and those of followers that are too old for the request.

        A confirmation fetches the leader's commit index, which a follower would otherwise get only with a heartbeat.
        """
        groups = [
            one.group
            for one, (_, _, edits) in zip(wanted, request.wanted, strict=True)
            if one.linearizable or self._lags(one, edits)
        ]
        try:
            async with asyncio.timeout(SERVER_DEADLINE_MS / 1000):
                return await self._puller.confirm_groups(groups)
        except TimeoutError:
            raise Refusal(Reason.DEADLINE, "this replica's state was not confirmed in time") from None

    def _lags(self, wanted: PullRequirement, edits: int) -> bool:
        """Return whether a follower lacks state that the client has seen, and that is therefore committed."""
        replica = self._replicas.get(wanted.group)
        shard = None if replica is None or replica.leading_now else replica.shard(wanted.model)
        if not isinstance(shard, TableShard):
            return False
        # An exact version may not exist yet, so the lookup waits for it instead.
        return shard.edits.count < edits or (not wanted.exact and self._puller.available(wanted, None) is None)

    def _ready(self, wanted: PullRequirement, part: int, version: int, age_ms: int) -> _Ready:
        hosted = self._groups.hosted.get(wanted.group)
        applied = None if hosted is None else hosted.handle.readable_index()
        shard = None if hosted is None else hosted.machine.shards.get(wanted.model)
        if applied is None or shard is None:
            raise Refusal(Reason.NOT_READY, "the replica or the model was removed during the lookup")
        # `available` and `frames` have checked that the shard has the block, but it could be a dense block.
        is_part = isinstance(shard, TableShard) and wanted.blocks[0] >= shard.info.layout.blocks
        if not is_part or shard.info.create.part != part:
            raise invalid("groups", "the group of each part of the model's tables", wanted.group)
        return _Ready(shard, version, age_ms, applied)

    async def _on_lookup_thread(self, group: GroupId, gather: partial[Rows | Refusal | None]) -> Rows | Refusal:
        if (replica := self._replicas.get(group)) is None:
            raise Refusal(Reason.NOT_READY, "the replica was removed during the lookup")
        self._on_thread += 1
        try:
            found: Rows | Refusal = await result_of(partial(replica.run, LOOKUP_THREAD, gather))
        finally:
            self._on_thread -= 1
        return found


def rows_bytes(model: TableModel, request: Request) -> int:
    """Return the size of the requested rows. Raises `Refusal` if the request names invalid parts or tables."""
    previous = -1
    for part, _, _ in request.wanted:
        if not previous < part < len(model.groups):
            raise invalid("parts", f"ascending numbers below {len(model.groups)}", part)
        previous = part
    size = 0
    for table, hashes in request.keys:
        if table >= len(model.tables):
            raise invalid("table", f"less than {len(model.tables)}", table)
        size += 4 * model.tables[table].dim * len(hashes)
    if size > ROWS_BYTES_MAX:
        raise invalid("keys", f"at most {ROWS_BYTES_MAX} bytes of rows", f"{size} bytes", reason=Reason.TOO_LARGE)
    if not request.wanted:
        raise invalid("parts", "at least one", "none")
    return size


def _requirement(model: TableModel, request: Request, part: int, version: int) -> PullRequirement:
    return PullRequirement(
        group=model.groups[part],
        model=model.model,
        generation=model.generation,
        placement_epoch=model.placement_epoch,
        blocks=(model.blocks + part,),
        version=version,
        exact=bool(request.flags & EXACT),
        linearizable=bool(request.flags & LINEARIZABLE),
        bounded_ms=request.bounded_ms,
        min_clocks=request.clocks,
    )


def _gather(
    model: TableModel, request: Request, ready: list[_Ready], size: int, lock_s: float = -1
) -> Rows | Refusal | None:
    """Read the rows, on any thread. Return None if a table stays locked for `lock_s`, where -1 means no limit."""
    # Synchronous parts are read at one version. Asynchronous parts share no version, and are read as they are now.
    version = None if ready[0].shard.asynchronous else min([one.version for one in ready])
    newest = [0] * len(ready)
    values, start = np.empty(size // 4, FLOAT), 0
    for table, hashes in request.keys:
        stop = start + model.tables[table].dim * len(hashes)
        rows, start, missing = values[start:stop], stop, len(hashes)
        for at, one in enumerate(ready):
            if not missing:
                break
            store = one.shard.stores[table]
            if not store.lock.acquire(True, lock_s):
                return None
            try:
                missing -= store.lookup_own(hashes, version, rows)
                if version is None and store.step > newest[at]:
                    newest[at] = store.step
            except StepGone:
                return rows_gone(one.shard, version or 0)
            finally:
                store.lock.release()
        if missing:
            return invalid("keys", "hashes of the requested parts", f"{missing} others")
    parts, age_ms = [], 0
    for at, one in enumerate(ready):
        read = one.version if version is None else version
        parts.append(PartRead(read, max(read, newest[at]), one.shard.edits.count, one.applied))
        age_ms = max(age_ms, one.age_ms)
    return Rows(values, age_ms, parts)
