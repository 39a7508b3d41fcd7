"""Gathers and stores small per-rank values, for `gather()` and `track()`.

The calls go to the leader of the group that holds the model's first block. They are retried until they finish or are
cancelled.
"""

from __future__ import annotations

from typing import Any

from paramserver.common.errors import Reason, Refusal
from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.model.spec import Mode
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire import record_parts
from paramserver.wire.records import UNSAVED_KEYS, Record
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.leader_calls import LeaderCalls
from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.transport.network import Method, Network
from paramserver.worker.transport.refusals import to_error

GATHER_WAIT_MS = 1000
"""How long the leader waits for the values of all ranks in one gather request. It then reports the missing ranks."""


class RankValueCalls:
    def __init__(
        self, network: Network, cluster: Cluster, routes: Routes, catalogue: Catalogue, model: Description
    ) -> None:
        group = next(shard.group for shard in model.shards if shard.first == 0)
        self._calls = LeaderCalls(network, cluster, routes, group)
        self._catalogue = catalogue
        self._model = model
        self._address: dict[str, Any] = {"cluster": cluster.identity, "group": group}
        self._target: dict[str, Any] = {"model": model.model, "generation": model.generation}
        self._missing: list[int] = []

    def why(self) -> str:
        """Return what the current call is waiting for."""
        missing = listed(self._missing, ", ")
        return self._calls.problem or (missing and f"no value from rank {missing}, which must make the same call")

    async def gather(self, lease: RankLease, position: int, key: str, value: bytes) -> dict[int, bytes]:
        """Add this rank's value, and return the values of all ranks. `position` counts the rank's pushed steps."""
        add = pb.AddGathered(**self._target, rank=lease.rank, position=position, key=key, value=value)
        request = pb.GatherRequest(**self._address, add=add, wait_ms=GATHER_WAIT_MS)
        self._missing = []
        while not (answer := await self._as_rank(lease, Method.GATHER, request, request.add)).HasField("gathered"):
            self._missing = list(answer.missing)
        self._missing = []
        return dict(zip(answer.gathered.ranks, answer.gathered.values, strict=True))

    async def put(self, lease: RankLease | None, record: Record) -> None:
        """Store a record durably. `lease` is None while the model is being loaded from a checkpoint."""
        head, parts = record_parts.split(record)
        if parts:
            await all_of(self._put(lease, part) for part in parts)
        await self._put(lease, head)

    async def _put(self, lease: RankLease | None, record: Record) -> None:
        put = pb.PutState(**self._target, rank=record.rank, step=record.step, key=record.key, value=record.value)
        if record.key not in record_parts.PART_KEYS:
            request = pb.PutStateRequest(**self._address, put=put)
            await self._as_rank(lease, Method.PUT_STATE, request, request.put)
            return
        request = pb.PutStateRequest(**self._address, part=put)
        try:
            await self._as_rank(lease, Method.PUT_STATE, request, request.part)
        except NotFound:  # A leader of 0.12.0 sees a request that names no model.
            await self._catalogue.check_exists(self._model)
            cause = "tracked state of more than 1 MiB needs servers of 0.13.0 or later"
            raise FailedPrecondition(cause, "upgrade all servers, or track less") from None

    async def get(self, step: int, key: str = "", rank: int = 0) -> tuple[Record | None, list[Record]]:
        """Return (record, index) as of `step`.

        If `key` is given, `record` is the newest record for that key and rank. If `key` is empty, `index` lists the
        newest record of every key and rank, with the values omitted.
        """
        head, index = await self._get(step, key, rank)
        index = [one for one in index if one.key not in record_parts.PART_KEYS]
        while head is not None:
            parts = [(await self._get(head.step, part, rank))[0] for part in record_parts.part_keys(head)]
            if (record := record_parts.joined(head, parts)) is not None:
                return record, index
            # Either the rank has stored a newer record meanwhile, or it failed while it replaced this one.
            newer, _ = await self._get(step, key, rank)
            head = None if newer == head else newer
        return None, index

    async def _get(self, step: int, key: str, rank: int) -> tuple[Record | None, list[Record]]:
        request = pb.GetStateRequest(**self._address, **self._target, key=key, rank=rank, step=step)
        # The index grows with the number of ranks, so request it only when it is needed.
        request.without_index = bool(key)
        answer = await self._as_rank(None, Method.GET_STATE, request, None)
        record = Record.from_proto(answer.record) if answer.HasField("record") else None
        return record, [Record.from_proto(one) for one in answer.index]

    async def all(self, steps: tuple[int, ...]) -> tuple[Record, ...]:
        """Return the newest record of every key and rank. The records of rank `r` are read as of step `steps[r]`."""
        _, index = await self.get(max(steps))
        # The index is in the order of arrival, which must not change a checkpoint.
        saved = sorted((one for one in index if one.key not in UNSAVED_KEYS), key=lambda one: (one.key, one.rank))
        found = [(await self.get(steps[one.rank], one.key, one.rank))[0] for one in saved]
        return tuple(record for record in found if record is not None)

    async def _as_rank(self, lease: RankLease | None, method: Method, request: Any, command: Any) -> Any:
        """Send `request` to the leader, and return the response.

        `command` is the message inside `request` that carries the lease epoch. The epoch changes when the rank is
        reclaimed, so it is set again before each attempt.
        """
        while True:
            if lease is not None:
                command.lease_epoch = lease.lease_epoch
            try:
                return await self._calls.call(method, request)
            except Refusal as refusal:
                # In rounds mode, the servers accept a lease only while its rank is a member of the round. Reclaiming
                # the rank would not make it a member.
                if refusal.reason is Reason.STALE_LEASE and lease and self._model.spec.mode is not Mode.ROUNDS:
                    await lease.reclaim(command.lease_epoch)
                    continue
                if refusal.reason is Reason.NOT_FOUND:
                    await self._catalogue.check_exists(self._model)
                raise to_error(refusal) from None
