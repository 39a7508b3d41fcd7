"""The `Gather`, `PutState` and `GetState` calls, which exchange and store small per-rank values.

They are served by the leader of the Raft group that stores the model's first block, and are safe to repeat. A gather
collects one value from every rank. It returns only after the leader has applied the log entry that completes it, so all
ranks receive the same values.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal, disk_full, invalid
from paramserver.consensus.core.interface import GroupId
from paramserver.consensus.runtime.interface import Committed, Refused
from paramserver.model.spec import STEP_MAX
from paramserver.server.calls.futures import result_of
from paramserver.server.calls.handlers import Context
from paramserver.server.features import LARGE_STATE, require
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.server.shard.machine.commands import Small, encode
from paramserver.server.shard.machine.masks import ranks_in
from paramserver.server.shard.machine.rank_values import AddGathered, PutState, order_of
from paramserver.server.shard.machine.results import RejectReason, StatusResult
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import read
from paramserver.wire.record_parts import PART_KEYS

WAIT_MS_MAX = 10_000
_REASONS = {
    RejectReason.VIEW: Reason.STALE_LEASE,
    RejectReason.EPOCH: Reason.STALE_LEASE,
    RejectReason.ALREADY_OPEN: Reason.ALREADY_OPEN,
    RejectReason.TOO_MANY: Reason.TOO_LARGE,
    RejectReason.UNKNOWN_MODEL: Reason.NOT_FOUND,
    RejectReason.GENERATION: Reason.NOT_FOUND,
}


class RankValuesService:
    """Serves the three calls.

    `leader_for(cluster, group, model)` checks the caller's access and returns the group's leader.
    """

    def __init__(self, leader_for: Callable[[bytes, GroupId, int], ShardLeader]) -> None:
        self._leader_for = leader_for

    async def gather(self, request: pb.GatherRequest, context: Context) -> pb.GatherResponse:
        command = read(AddGathered, request.add)
        _check_step(command.position)
        leader = self._leader_for(request.cluster, request.group, command.model)
        deadline = asyncio.get_running_loop().time() + min(request.wait_ms, WAIT_MS_MAX) / 1000
        changed = asyncio.Event()
        with leader.gathers.waiting(command, changed.set):
            while True:
                changed.clear()
                aggregator = leader.serving(command.model, command.generation)
                gather = aggregator.shard.values.gathered.get((command.position, command.key))
                if gather is not None and gather.complete:
                    return pb.GatherResponse(gathered=gather.to_proto())
                missing = aggregator.gathers.missing_in(command.position, command.key, aggregator.info)
                if gather is None or command.rank not in gather.values or not missing:
                    absent = aggregator.gathers.past(order_of(command.position, command.key), aggregator.info)
                    await commit(leader, command.with_absent(absent))
                    continue
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await changed.wait()
                        continue
                missing = aggregator.gathers.missing_in(command.position, command.key, aggregator.info)
                return pb.GatherResponse(missing=ranks_in(missing))

    async def put_state(self, request: pb.PutStateRequest, context: Context) -> pb.PutStateResponse:
        command = read(PutState, request.part if request.HasField("part") else request.put)
        _check_step(command.step)
        leader = self._leader_for(request.cluster, request.group, command.model)
        leader.serving(command.model, command.generation)
        if command.key in PART_KEYS:
            require(LARGE_STATE, leader.lacking, "tracked state of more than 1 MiB")
        await commit(leader, command)
        return pb.PutStateResponse()

    async def get_state(self, request: pb.GetStateRequest, context: Context) -> pb.GetStateResponse:
        leader = self._leader_for(request.cluster, request.group, request.model)
        leader.serving(request.model, request.generation)
        # A replaced leader could return an outdated record, so confirm leadership first. A confirmed leader that is
        # serving has applied every record that was ever acknowledged.
        if not await result_of(leader.confirm):
            raise leader.not_leader()
        values = leader.serving(request.model, request.generation).shard.values
        record = values.newest(request.key, request.rank, request.step)
        index = [] if request.without_index else [one.to_proto() for one in values.index(request.step)]
        return pb.GetStateResponse(record=None if record is None else record.to_proto(), index=index)


async def commit(leader: ShardLeader, command: Small) -> None:
    """Propose a command and wait until this leader has applied it. Raise `Refusal` if it fails."""
    payload = encode(command)
    outcome = await result_of(partial(leader.handle().propose, payload, crc32c(payload)))
    if isinstance(outcome, Refused) and outcome.busy:
        raise Refusal(Reason.BUSY, "the log is temporarily full", retry_after_ms=20)
    if isinstance(outcome, Refused) and outcome.full:
        raise disk_full(leader.group)
    if not isinstance(outcome, Committed):
        raise leader.not_leader()
    answer = outcome.result
    if not isinstance(answer, StatusResult) or not answer.ok:
        raise Refusal(_REASONS.get(answer.reason, Reason.INVALID), answer.message)


def _check_step(step: int) -> None:
    if step >= STEP_MAX:
        raise invalid("step", f"less than {STEP_MAX}", step)
