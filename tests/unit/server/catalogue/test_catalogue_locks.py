"""Locks and barriers at the metadata group's leader: queues, leases, limits and snapshots.

Before a barrier opens, a roll call checks that all its parties are still alive.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from paramserver.admin.backup import lock_token_floor
from paramserver.admin.backup_folder import BackupError, Manifest
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.interface import Refused
from paramserver.server.catalogue import snapshots
from paramserver.server.catalogue.locks import barriers, records
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.rpc.locks import LocksService
from paramserver.server.security.clock import ClusterClock
from paramserver.v1 import paramserver_pb2 as pb
from tests.unit.server.catalogue.leader_helpers import World, refused, run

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

    async def answer(self, party: str, **fields: object) -> bool:
        """Arrive at the barrier, respond to the roll call, and return whether the barrier was passed."""
        return (await self.arrive(party, (await self.arrive(party, **fields)).roll, **fields)).passed


def with_lock_client(story: Callable[[LockClient], Awaitable[None]]) -> Callable[[], None]:
    """Turn a coroutine function into a test that runs with a new lock client."""

    async def main(world: World) -> None:
        await story(LockClient(world))

    return lambda: run(main)


@with_lock_client
async def test_waiters_are_served_in_order_and_a_retry_queues_once(desk: LockClient) -> None:
    """Four claims get consecutive tokens, and a retry gets its original token. The third claim holds the lock once
    the first two are released.
    """
    tokens = [await desk.acquire() for _ in range(4)]
    assert tokens == [FIRST, FIRST + 1, FIRST + 2, FIRST + 3]
    assert await desk.acquire(sequence=2) == tokens[1]
    assert await desk.acquire(if_free=True) == 0
    assert [await desk.place(token) for token in tokens] == [1, 2, 3, 4]
    waiting = asyncio.create_task(desk.place(tokens[2], wait_ms=2000))
    for token in (tokens[1], tokens[0], tokens[0]):
        await desk.release(token)
    assert await waiting == 1
    assert [await desk.place(token) for token in tokens] == [0, 0, 1, 2]


@with_lock_client
async def test_a_lease_ends_unless_renewed_and_restarts_with_a_new_leader(desk: LockClient) -> None:
    """A renewal and a leader change each restart the holder's 1,000 ms lease. When it expires, the waiter gets the
    lock.
    """
    holder, waiter = await desk.acquire(), await desk.acquire(lease_ms=5000)
    await desk.pass_time(999)
    assert await desk.place(holder) == 1
    await desk.pass_time(999)
    desk.world.leader.leading(2)
    await desk.pass_time(999)
    assert await desk.place(waiter) == 2
    await desk.pass_time(1)
    assert (await desk.place(holder), await desk.place(waiter)) == (0, 1)


@with_lock_client
async def test_claim_cannot_be_renewed_once_its_expiry_is_proposed(desk: LockClient) -> None:
    """The expiry is proposed but not yet committed. A renewal already reports that the claim has ended."""
    token, leader = await desk.acquire(), desk.world.leader
    propose, proposed, committing = leader._propose, asyncio.Event(), asyncio.Event()

    async def slowly(payload: bytes) -> object:
        proposed.set()
        await committing.wait()
        return await propose(payload)

    leader._propose = slowly
    expiring = asyncio.create_task(desk.pass_time(1000))
    await proposed.wait()
    assert await desk.place(token) == 0
    committing.set()
    await expiring


@with_lock_client
async def test_an_expiry_that_was_rejected_is_proposed_again(desk: LockClient) -> None:
    """A busy log rejects the first expiry command. The next check removes the claim."""
    await desk.acquire()
    leader, propose = desk.world.leader, desk.world.leader._propose

    async def busy(_: bytes) -> Refused:
        return Refused(0, 1, busy=True)

    leader._propose = busy
    await desk.pass_time(1000)
    leader._propose = propose
    await desk.pass_time(0)
    assert not desk.world.machine.locks.queues


@with_lock_client
async def test_a_leader_without_a_quorum_renews_nothing(desk: LockClient) -> None:
    token = await desk.acquire()

    async def cut_off() -> None:
        raise Refusal(Reason.UNCONFIRMED, "no quorum")

    desk.world.leader._confirm = cut_off
    assert (await refused(desk.place(token))).reason is Reason.UNCONFIRMED


@with_lock_client
async def test_bad_requests_change_nothing(desk: LockClient) -> None:
    """Wrong secrets and invalid arguments are rejected, and all locks and barriers are unchanged."""
    token = await desk.acquire()
    before = desk.world.machine.locks
    for call in (desk.place(token, secret=b"x" * 32), desk.release(token, secret=b"x" * 32)):
        assert (await refused(call)).reason is Reason.WRONG_SECRET
    for call in (
        desk.acquire(""),
        desk.acquire("n" * 201),
        desk.acquire(lease_ms=99),
        desk.acquire(lease_ms=3_600_001),
        desk.arrive("p", parties=0),
        desk.arrive("p", parties=1025),
        desk.arrive("p", step=2**62),
        desk.arrive("p", client="\n"),
        desk.arrive("p" * 17),
        desk.service.raise_tokens(2**62),
    ):
        assert (await refused(call)).reason is Reason.INVALID
    assert (desk.world.machine.locks, desk.world.leader.barriers.meetings) == (before, {})


@with_lock_client
async def test_only_first_use_requires_all_nodes_to_support_locks(desk: LockClient) -> None:
    """Locks and barriers are rejected while node 3 may run an older release. After the first lock, that check is
    skipped.
    """
    desk.world.older = [3]
    for call in (desk.acquire(), desk.arrive("p"), desk.service.raise_tokens(7)):
        assert "node 3 may run an older version" in (await refused(call)).message
    desk.world.older = []
    await desk.acquire()
    desk.world.older = [3]  # Node 3 is down, and this server has restarted.
    assert await desk.acquire() == FIRST + 1


@with_lock_client
async def test_tokens_ignore_the_clock_after_the_first_and_never_fall(desk: LockClient) -> None:
    """Clock jumps do not affect later tokens. `raise_tokens` can raise the counter but cannot lower it."""
    await desk.acquire()
    desk.clock_s = 1e9
    assert await desk.acquire() == FIRST + 1
    desk.clock_s = 1.0
    await desk.service.raise_tokens(5)
    assert await desk.acquire() == FIRST + 2
    await desk.service.raise_tokens(2 * FIRST)
    assert await desk.acquire() == 2 * FIRST + 1


def test_a_restore_allows_for_one_token_per_microsecond_since_the_backup() -> None:
    manifest = Manifest(finished="1970-01-01T00:01:40Z", lock_token=7)
    assert lock_token_floor(manifest, 102.5) == 2_500_007
    with pytest.raises(BackupError, match="clock is behind"):
        lock_token_floor(manifest, 99)


@with_lock_client
async def test_a_party_that_died_does_not_count_with_its_replacement(desk: LockClient) -> None:
    """A party arrives and dies. The two-party barrier opens only when its replacement and another live party respond
    to the roll call.
    """
    assert not await desk.answer("dead")
    assert not await desk.answer("replacement")
    assert not await desk.answer("other")
    assert await desk.answer("replacement")
    assert [(await desk.arrive("late", step=step)).passed for step in (4, 5, 6)] == [True, True, False]


@with_lock_client
async def test_a_call_that_is_repeated_after_a_timeout_is_reported_once(desk: LockClient) -> None:
    await desk.arrive("other", parties=3)
    await desk.answer("first call", parties=3, client="rank")
    response = await desk.arrive("second call", parties=3, client="rank")
    assert (response.arrived, response.clients) == (2, "other, rank")


@with_lock_client
async def test_a_party_at_a_later_step_counts_for_an_earlier_one(desk: LockClient) -> None:
    """One party waits at step 6 and one at step 5. Only step 5 is passed."""
    await desk.arrive("ahead", step=6)
    await desk.answer("behind")
    assert not await desk.answer("ahead", step=6)
    assert await desk.answer("behind")
    assert desk.world.machine.locks.barriers["b"].step == 5


@with_lock_client
async def test_barrier_rejects_conflicting_party_counts(desk: LockClient) -> None:
    """A different party count is rejected while another party is waiting, and also after the step has been passed."""
    await desk.arrive("first", parties=3)
    assert "parties=2 at step 5, but first is waiting" in (await refused(desk.arrive("second"))).message
    desk.world.now_ms += barriers.SILENCE_MS + 1
    desk.world.leader.barriers.drop_silent()
    assert await desk.answer("second", parties=1)
    assert "step 5 was passed with parties=1" in (await refused(desk.arrive("first", parties=3))).message
    assert not desk.world.leader.barriers.meetings


def test_claims_parties_and_passed_barriers_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """With limits of two, a third claim or waiting party is rejected, and the least recently passed barrier is
    forgotten.
    """
    for module, limit in ((records, "CLAIMS_MAX"), (records, "BARRIERS_MAX"), (barriers, "WAITING_MAX")):
        monkeypatch.setattr(module, limit, 2)

    @with_lock_client
    async def story(desk: LockClient) -> None:
        token, _ = await desk.acquire(), await desk.acquire("other")
        assert (await refused(desk.acquire("third"))).reason is Reason.TOO_LARGE
        await desk.release(token)
        assert await desk.acquire("third")
        for step, name in enumerate("xyxz"):
            assert await desk.answer("p", name=name, step=step, parties=1)
        assert list(desk.world.machine.locks.barriers) == ["x", "z"]
        await desk.arrive("p", name="u")
        await desk.arrive("q", name="v")
        assert (await refused(desk.arrive("r", name="w"))).reason is Reason.TOO_LARGE
        assert list(desk.world.leader.barriers.meetings) == ["u", "v"]

    story()


async def stored_state(desk: LockClient) -> bytes:
    for name in "aac":
        await desk.acquire(name)
    await desk.answer("p", parties=1)
    return b"".join(map(bytes, desk.world.machine.snapshot()))


@with_lock_client
async def test_format_6_is_written_only_with_locks_and_stays_readable(desk: LockClient) -> None:
    """Using locks raises the snapshot format from 4 to 6. The snapshot matches the stored fixture, which restores
    the same claims.
    """

    def format_now() -> int:
        return next(snapshots._records(desk.world.machine.snapshot())).header.format

    assert format_now() == 4
    assert await stored_state(desk) == STORED.read_bytes()
    assert format_now() == 6
    machine = CatalogueMachine((1, 2, 3))
    machine.restore(iter([memoryview(STORED.read_bytes())]))
    assert machine.locks == desk.world.machine.locks
    assert [(one.name, one.token - FIRST) for one in machine.locks.claims()] == [("a", 0), ("a", 1), ("c", 2)]
