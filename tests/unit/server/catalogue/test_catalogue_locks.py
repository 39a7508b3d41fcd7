"""Locks and barriers at the metadata group's leader: queues, leases, limits and snapshots.

Before a barrier opens, a roll call checks that all its parties are still alive.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from paramserver.admin.backup_checks import lock_token_floor
from paramserver.admin.backup_folder import BackupError, Manifest
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.interface import Refused
from paramserver.server.catalogue.locks import barriers, records
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.rpc.locks import LocksService
from paramserver.server.security.clock import ClusterClock
from paramserver.v1 import paramserver_pb2 as pb
from tests.unit.server.catalogue.leader_helpers import World, rejection_of, run
from tests.unit.server.catalogue.logs import in_current_format

STORED = Path(__file__).parents[3] / "compat" / "catalogue-6.snapshot"
SECRET = b"s" * 32
FIRST = 1_000_000_001
"""The first token of a cluster whose clock shows 1,000 s."""


class LockClient:
    """A client that calls the lock service directly."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.clock_s = 1000.0
        self.service = LocksService(world.leader, world.machine, ClusterClock(local=lambda: self.clock_s))
        self.sequence = 0

    async def acquire(self, name: str = "a", **fields: object) -> int:
        session = await self.world.leader.open_session(b"l" * 16, hashlib.sha256(SECRET).digest(), "lea")
        self.sequence += 1
        given = {"session": session, "sequence": self.sequence, "secret": SECRET, "name": name} | fields
        return (await self.service.acquire(pb.AcquireLockRequest(**given))).token

    async def place(self, token: int, wait_ms: int = 0, secret: bytes = SECRET) -> int:
        """Renew a claim and return its queue position: 1 for the holder, or 0 if the claim has ended."""
        request = pb.RenewLockRequest(name="a", token=token, secret=secret, wait_ms=wait_ms)
        return (await self.service.renew(request)).place

    async def release(self, token: int, secret: bytes = SECRET) -> None:
        await self.service.release(pb.ReleaseLockRequest(name="a", token=token, secret=secret))

    async def pass_time(self, ms: int) -> None:
        await self.world.leader.lock_leases.expire_due()
        self.world.now_ms += ms
        await self.world.leader.lock_leases.expire_due()

    async def arrive(self, party: str, roll: int = 0, **fields: object) -> pb.ArriveResponse:
        given = {"name": "b", "step": 5, "parties": 2, "party": party.encode().ljust(16), "client": party} | fields
        return await self.service.arrive(pb.ArriveRequest(roll=roll, **given))

    async def respond_to_roll_call(self, party: str, **fields: object) -> bool:
        """Arrive at the barrier, respond to the roll call, and return whether the barrier was passed."""
        return (await self.arrive(party, (await self.arrive(party, **fields)).roll, **fields)).passed


def with_lock_client(scenario: Callable[[LockClient], Awaitable[None]]) -> Callable[[], None]:
    """Turn a coroutine function into a test that runs with a new lock client."""

    async def main(world: World) -> None:
        await scenario(LockClient(world))

    return lambda: run(main)


@with_lock_client
async def test_waiters_are_served_in_order_and_a_retry_queues_once(locks: LockClient) -> None:
    """Four claims get consecutive tokens, and a retry gets its original token. The third claim holds the lock once
    the first two are released.
    """
    tokens = [await locks.acquire() for _ in range(4)]
    assert tokens == [FIRST, FIRST + 1, FIRST + 2, FIRST + 3]
    assert await locks.acquire(sequence=2) == tokens[1]
    assert await locks.acquire(if_free=True) == 0
    assert [await locks.place(token) for token in tokens] == [1, 2, 3, 4]
    waiting = asyncio.create_task(locks.place(tokens[2], wait_ms=2000))
    for token in (tokens[1], tokens[0], tokens[0]):
        await locks.release(token)
    assert await waiting == 1
    assert [await locks.place(token) for token in tokens] == [0, 0, 1, 2]


@with_lock_client
async def test_a_lease_ends_unless_renewed_and_restarts_with_a_new_leader(locks: LockClient) -> None:
    """A renewal and a leader change each restart the holder's 1,000 ms lease. When it expires, the waiter gets the
    lock.
    """
    holder, waiter = await locks.acquire(), await locks.acquire(lease_ms=5000)
    await locks.pass_time(999)
    assert await locks.place(holder) == 1
    await locks.pass_time(999)
    locks.world.leader.leading(2)
    await locks.pass_time(999)
    assert await locks.place(waiter) == 2
    await locks.pass_time(1)
    assert (await locks.place(holder), await locks.place(waiter)) == (0, 1)


@with_lock_client
async def test_claim_cannot_be_renewed_once_its_expiry_is_proposed(locks: LockClient) -> None:
    """The expiry is proposed but not yet committed. A renewal already reports that the claim has ended."""
    token, leader = await locks.acquire(), locks.world.leader
    propose, proposed, committing = leader._propose, asyncio.Event(), asyncio.Event()

    async def slowly(payload: bytes) -> object:
        proposed.set()
        await committing.wait()
        return await propose(payload)

    leader._propose = slowly
    expiring = asyncio.create_task(locks.pass_time(1000))
    await proposed.wait()
    assert await locks.place(token) == 0
    committing.set()
    await expiring


@with_lock_client
async def test_an_expiry_that_was_rejected_is_proposed_again(locks: LockClient) -> None:
    """A busy log rejects the first expiry command. The next check removes the claim."""
    await locks.acquire()
    leader, propose = locks.world.leader, locks.world.leader._propose

    async def busy(_: bytes) -> Refused:
        return Refused(0, 1, busy=True)

    leader._propose = busy
    await locks.pass_time(1000)
    leader._propose = propose
    await locks.pass_time(0)
    assert not locks.world.machine.locks.queues


@with_lock_client
async def test_a_leader_without_a_quorum_renews_nothing(locks: LockClient) -> None:
    """The leader cannot confirm its quorum after granting a lock. The holder's renewal is rejected as UNCONFIRMED."""
    token = await locks.acquire()

    async def cut_off() -> None:
        raise Refusal(Reason.UNCONFIRMED, "no quorum")

    locks.world.leader._confirm = cut_off
    assert (await rejection_of(locks.place(token))).reason is Reason.UNCONFIRMED


@with_lock_client
async def test_bad_requests_change_nothing(locks: LockClient) -> None:
    """Wrong secrets and invalid arguments are rejected, and all locks and barriers are unchanged."""
    token = await locks.acquire()
    before = locks.world.machine.locks
    for call in (locks.place(token, secret=b"x" * 32), locks.release(token, secret=b"x" * 32)):
        assert (await rejection_of(call)).reason is Reason.WRONG_SECRET
    for call in (
        locks.acquire(""),
        locks.acquire("n" * 201),
        locks.acquire(lease_ms=99),
        locks.acquire(lease_ms=3_600_001),
        locks.arrive("p", parties=0),
        locks.arrive("p", parties=1025),
        locks.arrive("p", step=2**62),
        locks.arrive("p", client="\n"),
        locks.arrive("p" * 17),
        locks.service.raise_tokens(2**62),
    ):
        assert (await rejection_of(call)).reason is Reason.INVALID
    assert (locks.world.machine.locks, locks.world.leader.barriers.meetings) == (before, {})


@with_lock_client
async def test_tokens_ignore_the_clock_after_the_first_and_never_fall(locks: LockClient) -> None:
    """Clock jumps do not affect later tokens. `raise_tokens` can raise the counter but cannot lower it."""
    await locks.acquire()
    locks.clock_s = 1e9
    assert await locks.acquire() == FIRST + 1
    locks.clock_s = 1.0
    await locks.service.raise_tokens(5)
    assert await locks.acquire() == FIRST + 2
    await locks.service.raise_tokens(2 * FIRST)
    assert await locks.acquire() == 2 * FIRST + 1


def test_a_restore_allows_for_one_token_per_microsecond_since_the_backup() -> None:
    manifest = Manifest(finished="1970-01-01T00:01:40Z", lock_token=7)
    assert lock_token_floor(manifest, 102.5) == 2_500_007
    with pytest.raises(BackupError, match="clock is behind"):
        lock_token_floor(manifest, 99)


@with_lock_client
async def test_a_party_that_died_does_not_count_with_its_replacement(locks: LockClient) -> None:
    """A party arrives and dies. The two-party barrier opens only when its replacement and another live party respond
    to the roll call.
    """
    assert not await locks.respond_to_roll_call("dead")
    assert not await locks.respond_to_roll_call("replacement")
    assert not await locks.respond_to_roll_call("other")
    assert await locks.respond_to_roll_call("replacement")
    assert [(await locks.arrive("late", step=step)).passed for step in (4, 5, 6)] == [True, True, False]


@with_lock_client
async def test_a_call_that_is_repeated_after_a_timeout_is_reported_once(locks: LockClient) -> None:
    await locks.arrive("other", parties=3)
    await locks.respond_to_roll_call("first call", parties=3, client="rank")
    response = await locks.arrive("second call", parties=3, client="rank")
    assert (response.arrived, response.clients) == (2, "other, rank")


@with_lock_client
async def test_a_party_at_a_later_step_counts_for_an_earlier_one(locks: LockClient) -> None:
    """One party waits at step 6 and one at step 5. Only step 5 is passed."""
    await locks.arrive("ahead", step=6)
    await locks.respond_to_roll_call("behind")
    assert not await locks.respond_to_roll_call("ahead", step=6)
    assert await locks.respond_to_roll_call("behind")
    assert locks.world.machine.locks.barriers["b"].step == 5


@with_lock_client
async def test_barrier_rejects_conflicting_party_counts(locks: LockClient) -> None:
    """A different party count is rejected while another party is waiting, and also after the step has been passed."""
    await locks.arrive("first", parties=3)
    assert "parties=2 at step 5, but first is waiting" in (await rejection_of(locks.arrive("second"))).message
    locks.world.now_ms += barriers.SILENCE_MS + 1
    locks.world.leader.barriers.drop_silent()
    assert await locks.respond_to_roll_call("second", parties=1)
    assert "step 5 was passed with parties=1" in (await rejection_of(locks.arrive("first", parties=3))).message
    assert not locks.world.leader.barriers.meetings


def test_claims_parties_and_passed_barriers_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """With limits of two, a third claim or waiting party is rejected, and the least recently passed barrier is
    forgotten.
    """
    for module, limit in ((records, "CLAIMS_MAX"), (records, "BARRIERS_MAX"), (barriers, "WAITING_MAX")):
        monkeypatch.setattr(module, limit, 2)

    @with_lock_client
    async def scenario(locks: LockClient) -> None:
        token, _ = await locks.acquire(), await locks.acquire("other")
        assert (await rejection_of(locks.acquire("third"))).reason is Reason.TOO_LARGE
        await locks.release(token)
        assert await locks.acquire("third")
        for step, name in enumerate("xyxz"):
            assert await locks.respond_to_roll_call("p", name=name, step=step, parties=1)
        assert list(locks.world.machine.locks.barriers) == ["x", "z"]
        await locks.arrive("p", name="u")
        await locks.arrive("q", name="v")
        assert (await rejection_of(locks.arrive("r", name="w"))).reason is Reason.TOO_LARGE
        assert list(locks.world.leader.barriers.meetings) == ["u", "v"]

    scenario()


async def stored_state(locks: LockClient) -> bytes:
    for name in "aac":
        await locks.acquire(name)
    await locks.respond_to_roll_call("p", parties=1)
    return b"".join(map(bytes, locks.world.machine.snapshot()))


@with_lock_client
async def test_format_6_stays_readable(locks: LockClient) -> None:
    """The snapshot matches the stored fixture, which restores the same claims."""
    assert await stored_state(locks) == in_current_format(STORED)
    machine = CatalogueMachine((1, 2, 3))
    machine.restore(iter([memoryview(STORED.read_bytes())]))
    assert machine.locks == locks.world.machine.locks
    assert [(claim.name, claim.token - FIRST) for claim in machine.locks.claims()] == [("a", 0), ("a", 1), ("c", 2)]
