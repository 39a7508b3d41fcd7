"""The `Lookup`, `FindRows`, `LoadRows` and `EditRows` calls, which read and write the rows of embedding tables.

Any replica serves `Lookup`, and a group's leader serves `LoadRows`. Each Raft group stores one part of a model's
tables, together with an empty placeholder block. The block's version serves as the version of the rows. A lookup first
pulls this block, so it waits for a version and checks consistency exactly as a pull of weights does. It then reads the
rows of that version, on a worker thread unless they are few (T3 lookups-change-nothing).

A lookup can also request a page of consecutive rows instead of keys. Checkpoints use this to read a pinned version,
which the replica keeps until it has been saved (R4 pinned-step).
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Callable, Mapping
from dataclasses import replace
from functools import partial
from itertools import compress

import numpy as np

from paramserver.common.checksum import crc32c
from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.interface import GroupId
from paramserver.model.spec import TABLES_MAX
from paramserver.numerics.tables.keys import HASH, Hashes, check_hashes
from paramserver.server.calls.futures import result_of
from paramserver.server.calls.handlers import Context
from paramserver.server.calls.read_budget import WritingRoom
from paramserver.server.reads.pull import PullRequirement, PullService, checked
from paramserver.server.rpc.rank_values import commit
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.server.shard.machine.commands import EditRows, FenceEdits, LoadRows
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.server.shard.machine.tables.store.row_store import StepGone, ViewLost
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PAYLOAD_BYTES_MAX, BlockFrame, BlockStatus
from paramserver.wire.messages import read
from paramserver.wire.table_frames import LOOKUP_BYTES_MAX, LOOKUP_KEYS_MAX, unpack_keys

LOOKUP_THREAD = "lookup"
REQUEST_BYTES_MAX = 8 * (LOOKUP_KEYS_MAX + TABLES_MAX) + 1024
PAGE_BYTES_MAX = PAYLOAD_BYTES_MAX + (64 << 10)
INLINE_BYTES_MAX = 256 << 10
"""Up to this size, reading the rows on the event loop costs the loop less than passing the work to a thread."""
BEHIND_STEPS_MAX = 4
"""A follower rejects a lookup if it is more than this many steps behind the requested version. The client then tries
another replica without waiting for a timeout.
"""


PAGES_THREAD = "pages"
"""Pages are read on their own thread, because sorting the rows must not delay lookups."""
PAGE_BYTES = PAYLOAD_BYTES_MAX - 4096


def read_page(shard: TableShard, wanted: pb.PageRequest, head: BlockFrame) -> list[BlockFrame] | Refusal:
    """Return one frame with the requested page at the version of `head`, or the refusal if that fails."""
    stores, views, pin = shard.stores, shard.pinned_views, shard.info.steps.pin
    if wanted.table >= len(stores):
        return invalid("page.table", f"less than {len(stores)}", wanted.table)
    store = stores[wanted.table]
    view = views[wanted.table] if views and views[0].step == head.version else None
    if view is None and pin is not None and head.version == pin.step - 1:
        # The pull returned the version before the pinned one. This happens if the job ended before all blocks reached
        # the pinned version.
        view = store.previous_view(head.version)
    try:
        if view is None:
            raise ViewLost(f"this replica has no pinned rows of table {store.spec.name!r} at version {head.version}")
        page = view.page(wanted.start, wanted.since if wanted.HasField("since") else None, PAGE_BYTES, wanted.state)
    except (StepGone, ViewLost) as error:
        condition = Condition.CHANGES_GONE if isinstance(error, StepGone) else ""
        return Refusal(
            Reason.GONE,
            str(error),
            condition=condition,
            field="version",
            received=str(head.version),
            version=store.step,
        )
    payload = page.encode()
    return [replace(head, payload=payload, crc=crc32c(payload), scalars=())]


def check_lookup_bytes(data: bytes) -> None:
    if len(data) > REQUEST_BYTES_MAX:
        raise invalid("keys", f"at most {LOOKUP_KEYS_MAX} per request", f"a request of {len(data)} bytes")


class Lookup:
    """One `Lookup` call. It reserves memory in `room` before reading rows, and frees it after the last frame."""

    def __init__(
        self, request: pb.LookupRequest, puller: PullService, replicas: Mapping[GroupId, ShardLeader], room: WritingRoom
    ) -> None:
        which = request.WhichOneof("want")
        if which is None:
            raise invalid("want", "version or min_version", "neither")
        wanted = PullRequirement(
            group=request.group,
            model=request.model,
            generation=request.generation,
            placement_epoch=request.placement_epoch,
            blocks=(request.block,),
            version=getattr(request, which),
            exact=which == "version",
            linearizable=request.linearizable,
            bounded_ms=request.bounded_ms,
            min_clocks=tuple(request.min_clocks),
            pin=request.pin,
            unconfirmed=request.unconfirmed,
        )
        self.wanted = checked(wanted)
        self._keys = request.keys
        self._min_edits = request.min_edits
        self._page = request.page if request.HasField("page") else None
        self._puller = puller
        self._replicas = replicas
        self._room = room

    async def frames(self, time_left_s: float | None) -> AsyncGenerator[BlockFrame, None]:
        """Yield one or more frames with rows, all of the same version. May raise `Refusal` or `NoRoom`."""
        reject_if_behind(self._replicas.get(self.wanted.group), self.wanted)
        async with contextlib.aclosing(self._puller.frames(self.wanted, time_left_s)) as pulled:
            head = await anext(pulled)
            replica = self._replicas.get(self.wanted.group)
            shard = None if replica is None else replica.shard(self.wanted.model)
            if replica is None or shard is None:
                raise Refusal(Reason.NOT_READY, "the replica or the model was removed during the lookup")
            if not isinstance(shard, TableShard) or head.block < shard.info.layout.blocks:
                raise invalid("block", "the part of a model's tables", head.block)
            if self._page is None:
                hashes, size = self._checked_keys(shard)
                thread, work = LOOKUP_THREAD, partial(_read, shard, hashes, head)
            else:
                thread, work, size = PAGES_THREAD, partial(read_page, shard, self._page, head), PAYLOAD_BYTES_MAX
            async with self._room.room(size):
                frames = _read_if_free(shard, hashes, head) if size <= INLINE_BYTES_MAX else None
                if frames is None:
                    frames = await result_of(partial(replica.run, thread, work))
                    assert frames is not None
                if isinstance(frames, Refusal):
                    raise frames
                for frame in frames:
                    yield frame

    def _checked_keys(self, shard: TableShard) -> tuple[list[Hashes], int]:
        check_edits(shard, self._min_edits)
        tables = shard.info.create.spec.tables
        try:
            hashes = unpack_keys(len(tables), self._keys)
        except ValueError as error:
            raise invalid("keys", "the counts and hashes of all tables", str(error)) from None
        size = sum(4 * table.dim * len(keys) for table, keys in zip(tables, hashes, strict=True) if keys.size)
        if size > LOOKUP_BYTES_MAX:
            raise invalid("keys", f"at most {LOOKUP_BYTES_MAX} bytes of rows", f"{size} bytes", reason=Reason.TOO_LARGE)
        return hashes, size


def reject_if_behind(replica: ShardLeader | None, wanted: PullRequirement) -> None:
    shard = None if replica is None or replica.leading_now else replica.shard(wanted.model)
    if shard is not None and (version := shard.block_versions[-1].version) + BEHIND_STEPS_MAX < wanted.version:
        raise Refusal(Reason.NOT_READY, f"this replica is at version {version}, far behind {wanted.version}")


def check_edits(shard: TableShard, min_edits: int) -> None:
    if min_edits and shard.edits.count < min_edits:
        raise Refusal(Reason.NOT_READY, "this replica has not applied the latest writes and deletions of rows")


def rows_gone(shard: TableShard, version: int) -> Refusal:
    now = shard.block_versions[-1].version
    message = f"the rows of version {version} are no longer kept; the current version is {now}"
    return Refusal(Reason.GONE, message, field="version", received=str(version), version=now)


def _read_if_free(shard: TableShard, hashes: list[Hashes], head: BlockFrame) -> list[BlockFrame] | Refusal | None:
    """Read the current rows on the event loop. Return None if that would wait for an update or read older rows."""
    held = []
    try:
        for store in compress(shard.stores, map(len, hashes)):
            if not store.lock.acquire(blocking=False):
                return None
            held.append(store.lock)
            if store.step != head.version and not shard.asynchronous:
                return None
        return _read(shard, hashes, head)
    finally:
        for lock in held:
            lock.release()


def _read(shard: TableShard, hashes: list[Hashes], head: BlockFrame) -> list[BlockFrame] | Refusal:
    for store, keys in compress(zip(shard.stores, hashes, strict=True), map(len, hashes)):
        try:
            check_hashes(store.spec, keys, store.buckets)
        except ValueError as error:
            return invalid("keys", "ascending hashes of this group's part", str(error))
    # `head` is the placeholder block that the lookup pulled. In asynchronous training, more pushes may have been
    # applied since the pull, so read the current rows instead of the rows at exactly `head.version`.
    rows = shard.lookup(hashes, None if shard.asynchronous else head.version)
    if rows is None:
        return rows_gone(shard, head.version)
    data, block, version = rows.view("u1").data, head.block, head.version
    # These are taken after the rows, so they cover everything that the rows include (R10 reads-never-go-back).
    newest = max(version, *(store.step for store in shard.stores)) if shard.asynchronous else version
    edits = shard.edits.count
    return [
        BlockFrame(
            block=block,
            step=newest,
            version=version,
            edits=edits,
            status=BlockStatus.VALUE,
            term=head.term,
            age_ms=head.age_ms,
            records=head.records,
            clocks=head.clocks,
            payload=(payload := data[start : start + PAYLOAD_BYTES_MAX]),
            crc=crc32c(payload),
        )
        for start in range(0, len(data), PAYLOAD_BYTES_MAX)
    ] or [replace(head, edits=edits)]


async def load_rows(
    leader_for: Callable[[bytes, GroupId, int], ShardLeader], request: pb.LoadRowsRequest, _: Context
) -> pb.LoadRowsResponse:
    """Commit one page of initial rows. The call is safe to repeat."""
    command = read(LoadRows, request.load)
    if len(command.page) > PAGE_BYTES_MAX:
        raise invalid("page", f"at most {PAGE_BYTES_MAX} bytes", len(command.page), reason=Reason.TOO_LARGE)
    leader = leader_for(request.cluster, request.group, command.model)
    if not isinstance(leader.serving(command.model, command.generation).shard, TableShard):
        raise invalid("model", "a model with tables", "one without")
    await commit(leader, command)
    return pb.LoadRowsResponse()


async def edit_rows(
    leader_for: Callable[[bytes, GroupId, int], ShardLeader],
    request: pb.EditRowsRequest,
    _: Context,
) -> pb.EditRowsResponse:
    """Commit an edit if it has a page, or else a requested fence. Return the number of edits. It is safe to repeat."""
    command = read(EditRows, request.edit)
    leader = leader_for(request.cluster, request.group, command.model)
    leader.serving(command.model, command.generation)
    if len(command.page) > PAGE_BYTES_MAX or len(command.edit_id) > 16:
        raise invalid("page", f"at most {PAGE_BYTES_MAX} bytes", len(command.page), reason=Reason.TOO_LARGE)
    if command.page:
        if leader.paused:  # Otherwise, the edit could precede the pin in one group and follow it in another.
            raise Refusal(Reason.BUSY, "the group is paused for the start of a backup", retry_after_ms=20)
        await commit(leader, command)
    elif request.fence:
        await commit(leader, FenceEdits(model=command.model, generation=command.generation))
    elif not await result_of(leader.confirm):
        raise leader.not_leader()
    shard = leader.serving(command.model, command.generation).shard
    return pb.EditRowsResponse(edits=shard.edits.count if isinstance(shard, TableShard) else 0)


async def find_rows(
    leader_for: Callable[[bytes, GroupId, int], ShardLeader], request: pb.FindRowsRequest, _: Context
) -> pb.FindRowsResponse:
    """Return the number of edits so far, and whether each key has a row."""
    leader = leader_for(request.cluster, request.group, request.model)
    leader.serving(request.model, request.generation)
    if len(request.hashes) % 8 or len(request.hashes) > PAGE_BYTES_MAX:
        raise invalid("hashes", f"u64 hashes of at most {PAGE_BYTES_MAX} bytes", f"{len(request.hashes)} bytes")
    if not await result_of(leader.confirm):
        raise leader.not_leader()
    shard = leader.serving(request.model, request.generation).shard
    if not isinstance(shard, TableShard) or request.table >= len(shard.stores):
        raise invalid("table", "the position of one of the model's tables", request.table)
    response = pb.FindRowsResponse(edits=shard.edits.count, fences=shard.edits.fences)
    if request.hashes:
        work = partial(shard.stores[request.table].contains, np.frombuffer(request.hashes, HASH).copy())
        response.stored = np.asarray(await result_of(partial(leader.run, LOOKUP_THREAD, work))).tobytes()
    return response
