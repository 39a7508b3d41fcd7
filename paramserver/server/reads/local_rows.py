"""Reads rows from this node's replicas. Every handler of lookups uses `LocalRows`.

A read has two stages. First, each part must be *ready*: its replica has the requested version, edits and consistency.
`PullService` decides that and reports all errors, because an empty placeholder block carries the part's version. Then
the rows are copied (`copying.py`). The event loop does that if they are few and no update holds them. Otherwise, a
thread does.

`at_once` does both without a task, if nothing must be awaited. That saves a third of a small lookup's CPU time.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TypeVar

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId
from paramserver.numerics.tables.spec import TableSpec
from paramserver.server.calls.futures import result_of
from paramserver.server.calls.handlers import SERVER_DEADLINE_MS
from paramserver.server.peers.groups import Groups
from paramserver.server.reads.copying import Keys, ReadyPart, Rows, copy_rows
from paramserver.server.reads.freshness import Confirmation
from paramserver.server.reads.pull import PullRequirement, PullService, checked
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.wire.frames import BlockFrame
from paramserver.wire.prepared import EXACT, LINEARIZABLE, ROWS_BYTES_MAX, Request

LOOKUP_THREAD = "lookup"
INLINE_BYTES_MAX = 256 << 10
"""Up to this size, reading the rows on the event loop costs the loop less than passing the work to a thread."""
BEHIND_STEPS_MAX = 4
"""A follower rejects a lookup if it is more than this many steps behind the requested version. The client then tries
another replica without waiting for a timeout.
"""
NOTHING_CONFIRMED: Mapping[GroupId, Confirmation] = {}

Result = TypeVar("Result")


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


class LocalRows:
    """Serves lookups of all models. Use it only on the event loop. All methods may raise `Refusal`."""

    def __init__(self, groups: Groups, replicas: Mapping[GroupId, ShardLeader], puller: PullService) -> None:
        self._groups = groups
        self._replicas = replicas
        self._puller = puller

    def at_once(
        self, model: TableModel, request: Request, confirmed: Mapping[GroupId, Confirmation] = NOTHING_CONFIRMED
    ) -> Rows | None:
        """Return the rows, or None if the caller must use `later`.

        `confirmed` has the confirmations that began after a linearizable request had arrived.
        """
        size_bytes = rows_bytes(model, request)
        if size_bytes > INLINE_BYTES_MAX:
            return None
        parts = []
        for wanted in request.wanted:
            if (part := self._ready_now(model, request, wanted, confirmed)) is None:
                return None
            parts.append(part)
        return _copy_on_loop(parts, request.keys, size_bytes)

    async def later(self, model: TableModel, request: Request, *, reserve: Callable[[int], Awaitable[object]]) -> Rows:
        """Wait until all parts are ready, and return the rows.

        `reserve(size_bytes)` is awaited before large rows are read. It must hold that much memory until they are sent.
        """
        size_bytes = rows_bytes(model, request)
        needs = [checked(_requirement(model, request, number, version)) for number, version, _ in request.wanted]
        confirmed = await self._confirm(model, request)
        if (rows := self.at_once(model, request, confirmed)) is not None:
            return rows
        parts = []
        for need, (number, _, edits) in zip(needs, request.wanted, strict=True):
            part, _ = await self.when_ready(need, edits, confirmed=confirmed.get(need.group))
            if part.shard.info.create.part != number:
                raise invalid("groups", "the group of each part of the model's tables", need.group)
            parts.append(part)
        if size_bytes > INLINE_BYTES_MAX:
            await reserve(size_bytes)
        return await self.copy(needs[0].group, parts, request.keys, size_bytes)

    # --- The first stage

    async def when_ready(
        self,
        need: PullRequirement,
        min_edits: int,
        *,
        time_left_s: float | None = None,
        confirmed: Confirmation | None = None,
    ) -> tuple[ReadyPart, BlockFrame]:
        """Wait until a part is ready. Return it with the frame of its placeholder block."""
        shard = self._follower_shard(need.group, need.model)
        if shard is not None and (version := shard.block_versions[-1].version) + BEHIND_STEPS_MAX < need.version:
            raise Refusal(Reason.NOT_READY, f"this replica is at version {version}, far behind {need.version}")
        # The replica may apply a step after the version is chosen. A quorum read must not count that step (R11).
        applied_before = self._applied(need.group) or 0
        async with contextlib.aclosing(self._puller.frames(need, time_left_s, confirmed)) as pulled:
            head = await anext(pulled)
        replica, applied = self._replicas.get(need.group), self._applied(need.group)
        found = None if replica is None else replica.shard(need.model)
        if found is None or applied is None:
            raise Refusal(Reason.NOT_READY, "the replica or the model was removed during the lookup")
        if not isinstance(found, TableShard) or head.block < found.info.layout.blocks:
            raise invalid("block", "the part of a model's tables", head.block)
        if found.edits.count < min_edits:
            raise Refusal(Reason.NOT_READY, "this replica has not applied the latest writes and deletions of rows")
        return ReadyPart(found, head.version, head.age_ms, min(applied_before, applied)), head

    def _ready_now(
        self, model: TableModel, request: Request, wanted: Sequence[int], confirmed: Mapping[GroupId, Confirmation]
    ) -> ReadyPart | None:
        """Return a part if its current state satisfies the request. If not, `when_ready` waits or finds the cause."""
        number, version, edits = wanted
        group = model.groups[number]
        replica, applied = self._replicas.get(group), self._applied(group)
        if replica is None or applied is None:
            return None
        shard = replica.shard(model.model)
        if not isinstance(shard, TableShard) or not _is_open_part(shard, model, number) or shard.edits.count < edits:
            return None
        age_ms: int | None = 0
        if request.bounded_ms:
            age_ms = self._puller.age_within(group, request.bounded_ms)
        elif request.flags & LINEARIZABLE:
            age_ms = self._puller.age_of(group, confirmed.get(group))
        current = shard.block_versions[-1]
        if age_ms is None or (request.flags & EXACT and (current.version != version or shard.asynchronous)):
            return None
        if not replica.serves_at_once(model.model, model.blocks + number, current, version, request.clocks):
            return None
        return ReadyPart(shard, current.version, age_ms, applied)

    async def _confirm(self, model: TableModel, request: Request) -> Mapping[GroupId, Confirmation]:
        """Confirm the groups of a linearizable request, and those of followers that are too old for the request.

        A confirmation fetches the leader's commit index, which a follower would otherwise get only with a heartbeat.
        """
        groups = [
            model.groups[wanted[0]]
            for wanted in request.wanted
            if request.flags & LINEARIZABLE or self._lags(model, request, wanted)
        ]
        try:
            async with asyncio.timeout(SERVER_DEADLINE_MS / 1000):
                return await self._puller.confirm_groups(groups)
        except TimeoutError:
            raise Refusal(Reason.DEADLINE, "this replica's state was not confirmed in time") from None

    def _lags(self, model: TableModel, request: Request, wanted: Sequence[int]) -> bool:
        """Return whether a follower lacks state that the client has seen, and that is therefore committed."""
        number, _, edits = wanted
        shard = self._follower_shard(model.groups[number], model.model)
        if shard is None:
            return False
        if request.flags & EXACT:  # An exact version may not exist yet, so the lookup waits for it instead.
            return shard.edits.count < edits
        return self._ready_now(model, request, wanted, NOTHING_CONFIRMED) is None

    def _follower_shard(self, group: GroupId, model: int) -> TableShard | None:
        replica = self._replicas.get(group)
        shard = None if replica is None or replica.leading_now else replica.shard(model)
        return shard if isinstance(shard, TableShard) else None

    def _applied(self, group: GroupId) -> int | None:
        """Return the applied index of the group's replica, or None if this node has none that can be read."""
        hosted = self._groups.hosted.get(group)
        return None if hosted is None else hosted.handle.readable_index()

    # --- The second stage

    async def copy(self, group: GroupId, parts: Sequence[ReadyPart], keys: Keys, size_bytes: int) -> Rows:
        """Copy the rows of ready parts, of which one is in `group`."""
        rows = _copy_on_loop(parts, keys, size_bytes) if size_bytes <= INLINE_BYTES_MAX else None
        if rows is None:
            work = partial(copy_rows, parts, keys, size_bytes, may_wait=True)
            rows = await self.on_thread(group, LOOKUP_THREAD, work)
            assert rows is not None
        return rows

    async def on_thread(self, group: GroupId, thread: str, work: Callable[[], Result | Refusal]) -> Result:
        """Run `work` on a thread of the group's replica. Return its result, or raise the `Refusal` that it returns."""
        if (replica := self._replicas.get(group)) is None:
            raise Refusal(Reason.NOT_READY, "the replica was removed during the lookup")
        found: Result | Refusal = await result_of(partial(replica.run, thread, work))
        if isinstance(found, Refusal):
            raise found
        return found


def _copy_on_loop(parts: Sequence[ReadyPart], keys: Keys, size_bytes: int) -> Rows | None:
    rows = copy_rows(parts, keys, size_bytes, may_wait=False)
    if isinstance(rows, Refusal):
        raise rows
    return rows


def _is_open_part(shard: TableShard, model: TableModel, number: int) -> bool:
    info = shard.info
    create = info.create
    is_same_model = create.generation == model.generation and create.placement_epoch == model.placement_epoch
    return is_same_model and create.part == number and info.layout.blocks == model.blocks and info.is_open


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
