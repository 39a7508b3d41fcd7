"""The `Locks` service, which provides distributed locks and barriers at the metadata group's leader.

Each request for a lock gets a fencing token, a number that is higher than all earlier ones. The handlers validate
requests and pass them to the `CatalogueLeader`.
"""

from __future__ import annotations

from fnmatch import fnmatchcase

import grpc

from paramserver.common.errors import invalid, refuse_problems
from paramserver.common.listing import listed
from paramserver.common.names import composed, name_problems
from paramserver.server.calls.handlers import Context, MethodHandlers
from paramserver.server.catalogue.leader import CatalogueLeader
from paramserver.server.catalogue.locks.barriers import Arrival, BarrierParties
from paramserver.server.catalogue.locks.records import AcquireLock, RaiseLockToken
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.features import BARRIER_JOBS
from paramserver.server.rpc.catalogue import _caller, _length
from paramserver.server.security.clock import ClusterClock
from paramserver.server.security.tokens import CALLER, forbidden
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.locks import LEASE_MS_MAX, LEASE_MS_MIN, NUMBER_MAX, PARTIES_MAX, PARTY_BYTES
from paramserver.wire.methods import Method

PASSED_LISTED_MAX = 100
"""`List` includes this many of the most recently passed barriers."""


class LocksService:
    def __init__(self, leader: CatalogueLeader, machine: CatalogueMachine, wall: ClusterClock | None = None) -> None:
        self._leader = leader
        self._machine = machine
        self._wall = wall or ClusterClock()

    def handlers(self, calls: MethodHandlers) -> grpc.GenericRpcHandler:
        methods = {
            Method.ACQUIRE_LOCK: self.acquire,
            Method.RENEW_LOCK: self.renew,
            Method.RELEASE_LOCK: self.release,
            Method.ARRIVE: self.arrive,
            Method.LIST_LOCKS: self.list_all,
        }
        return calls.service(methods)

    async def acquire(self, request: pb.AcquireLockRequest, context: Context = None) -> pb.AcquireLockResponse:
        name, caller = _allowed(request.name), _caller(request.session, request.sequence, request.secret)
        if request.lease_ms:
            _within("lease_ms", request.lease_ms, LEASE_MS_MIN, LEASE_MS_MAX)
        lease_ms = request.lease_ms or min(self._leader.lease_ms, LEASE_MS_MAX)
        await self._enable()
        token = (await self._leader.commit_for(caller, AcquireLock(name, lease_ms, request.if_free))).value
        holder = self._machine.locks.holder(name)
        return pb.AcquireLockResponse(token=token, holder=holder.client if holder is not None else "")

    async def renew(self, request: pb.RenewLockRequest, context: Context = None) -> pb.RenewLockResponse:
        name, digest = _allowed(request.name), _caller(0, 0, request.secret).secret_digest
        queue = await self._leader.lock_leases.renew(name, request.token, digest, request.wait_ms)
        if not queue:
            return pb.RenewLockResponse()
        return pb.RenewLockResponse(place=len(queue), holder=queue[0].client, lease_ms=queue[-1].lease_ms)

    async def release(self, request: pb.ReleaseLockRequest, context: Context = None) -> pb.ReleaseLockResponse:
        name, digest = _allowed(request.name), _caller(0, 0, request.secret).secret_digest
        await self._leader.lock_leases.release(name, request.token, digest)
        return pb.ReleaseLockResponse()

    async def arrive(self, request: pb.ArriveRequest, context: Context = None) -> pb.ArriveResponse:
        name = _allowed(request.name)
        refuse_problems(name_problems("client", request.client))
        _within("step", request.step, 0, NUMBER_MAX)
        _within("parties", request.parties, 1, PARTIES_MAX)
        _length("party", request.party, PARTY_BYTES, PARTY_BYTES)
        await self._enable()
        job = 0 if self._leader.lacking(BARRIER_JOBS) else request.job
        if request.adopts:
            await self._leader.barriers.adopt(name, job)
            return pb.ArriveResponse(passed=True)
        arrival = Arrival(name, request.step, request.parties, request.party, request.client, request.roll, job)
        meeting = await self._leader.barriers.arrive(arrival, request.wait_ms)
        if meeting is None:
            return pb.ArriveResponse(passed=True)
        # If an earlier call of this client timed out, that call stays in `arrivals` briefly, and must not be counted.
        # To detect such calls, the barrier puts a roll-call number (`roll`) in each response. A live call echoes the
        # current number in its next poll, but an abandoned call does not.
        live = (one for one in meeting.arrivals if one.client != arrival.client or one.roll == meeting.roll)
        others = (one for one in live if one.party != arrival.party and one.step >= request.step)
        present = sorted([arrival.client, *(one.client for one in others)])
        return pb.ArriveResponse(roll=meeting.roll, arrived=len(present), clients=listed(present, ", "))

    async def list_all(self, _: pb.ListLocksRequest, context: Context = None) -> pb.ListLocksResponse:
        await self._leader.confirmed()
        locks, meetings = self._machine.locks, self._leader.barriers.meetings
        response = pb.ListLocksResponse()
        for name, queue in sorted(locks.queues.items()):
            lock = response.locks.add(name=name)
            for one in queue:
                lock.queue.add(client=one.client, token=one.token, ends_in_ms=self._leader.lock_leases.ends_in_ms(one))
        for name in sorted({*meetings, *list(locks.barriers)[-PASSED_LISTED_MAX:]}):
            passed = locks.barriers.get(name)
            meeting = meetings.get(name) or BarrierParties(locks.barriers[name].parties)
            barrier = response.barriers.add(name=name, parties=meeting.parties)
            if passed is not None:
                barrier.passed_step = passed.step
            for arrival in meeting.arrivals:
                if not self._leader.barriers.has_passed(arrival):
                    barrier.waiting.add(client=arrival.client, step=arrival.step)
        return response

    async def raise_tokens(self, floor: int) -> None:
        """Make future fencing tokens exceed both `floor` and the Unix time in microseconds. May raise `Refusal`.

        The new tokens must also exceed those of any earlier cluster that this cluster replaces (L3 rising-tokens). The
        clock ensures that. A cluster issues less than one token per microsecond, so the earlier cluster's tokens are
        all below the current time.
        """
        _within("lock_token", floor, 0, NUMBER_MAX)
        self._leader.require_leadership()
        await self._leader.commit(RaiseLockToken(max(1, floor, int(self._wall.now_s() * 1e6))))

    async def _enable(self) -> None:
        """Initialize the fencing tokens before the cluster's first lock or barrier."""
        self._leader.require_leadership()
        if not self._machine.locks.last_token:
            await self.raise_tokens(0)


def _allowed(name: str) -> str:
    """Return the normalized name. Raise `Refusal` if it is invalid or the caller's access token does not cover it."""
    refuse_problems(name_problems("name", name))
    name, caller = composed(name), CALLER.get()
    if caller is not None and caller.models and not fnmatchcase(name, composed(caller.models)):
        raise forbidden(
            f"{caller.name} is limited to names that match {caller.models}, so it cannot use {name!r}",
            "choose a name that matches, or use a token with another --model pattern",
        )
    return name


def _within(field: str, value: int, least: int, most: int) -> None:
    if not least <= value <= most:
        raise invalid(field, f"{least} to {most}", value)
