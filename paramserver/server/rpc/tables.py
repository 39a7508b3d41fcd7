"""The `FindRows`, `LoadRows` and `EditRows` calls, with which a group's leader writes the rows of embedding tables."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.interface import GroupId
from paramserver.numerics.tables.keys import HASH
from paramserver.server.calls.futures import result_of
from paramserver.server.calls.handlers import Context
from paramserver.server.reads.local_rows import LOOKUP_THREAD
from paramserver.server.rpc.rank_values import commit
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.server.shard.machine.commands import EditRows, FenceEdits, LoadRows
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PAYLOAD_BYTES_MAX
from paramserver.wire.messages import read

PAGE_BYTES_MAX = PAYLOAD_BYTES_MAX + (64 << 10)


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
