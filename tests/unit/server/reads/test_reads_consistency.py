"""Linearizable and bounded-staleness pulls at one node (R2 linearizable-reads, R3 bounded-reads).

A confirmation is a read index from the group, which proves that the replica was up to date at that time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.interface import ReadIndex, Refused
from paramserver.numerics.codecs import Codec
from paramserver.server.peers.groups import Hosted
from paramserver.server.reads.pull import BOUNDED_MS_MAX, PullRequirement, checked
from paramserver.wire.frames import BlockFrame, BlockStatus, decode_block, encode_block
from tests.unit import skipping
from tests.unit.server.reads.reads_helpers import GROUP, Core, World

NO_LEADER = Refused(0, 4, reason="no leader can confirm the read now; try again")


def run(scenario: Callable[[World], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        world = World()
        loop: Any = asyncio.get_running_loop()
        beginning = loop.time()
        real = loop.time
        loop.time = lambda: world.now_s + real() - beginning  # Tests advance `now_s`.
        await scenario(world)

    skipping.run(main())


async def run_pending_tasks() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


# --- linearizable -----------------------------------------------------------------------------------------------------


def test_a_linearizable_pull_serves_nothing_before_it_is_confirmed() -> None:
    """The replica is read only after the confirmation arrives. The pull returns the newest version, and its age
    includes the wait.
    """

    async def scenario(world: World) -> None:
        pulled = asyncio.ensure_future(world.frame(linearizable=True))
        await run_pending_tasks()
        assert len(world.handle.read_requests) == 1
        assert not world.replica.reads
        world.now_s += 0.2
        world.replica.version = 6
        world.handle.read_requests[0](ReadIndex(10, age_ms=30))
        frame = await pulled
        assert frame.version == 6
        assert 230 <= frame.age_ms <= 300

    run(scenario)


def test_each_linearizable_pull_needs_exactly_one_confirmation() -> None:
    """Three linearizable pulls read two blocks each. The replica makes three read index requests in total."""

    async def scenario(world: World) -> None:
        world.handle.answer = ReadIndex(10, age_ms=0)
        for _ in range(3):
            assert [frame.block async for frame in world.pull(blocks=(0, 1), linearizable=True)] == [0, 1]
        assert len(world.handle.read_requests) == 3

    run(scenario)


def test_linearizable_pull_does_not_reuse_an_earlier_confirmation() -> None:
    """The leader is lost right after a confirmed read. A linearizable pull fails with a retryable error that
    explains why.
    """

    async def scenario(world: World) -> None:
        world.handle.answer = ReadIndex(10, age_ms=0)
        await world.frame(bounded_ms=1000)
        world.handle.answer = NO_LEADER
        refusal = await world.refusal(linearizable=True)
        assert (refusal.reason, refusal.code) == (Reason.UNCONFIRMED, "UNAVAILABLE")
        assert refusal.retryable
        assert "group 1" in refusal.message
        assert "no leader can confirm the read" in refusal.message
        assert "majority" in refusal.hint
        assert refusal.retry_after_ms > 0
        assert world.puller.pulls == 0

    run(scenario)


def test_pull_times_out_and_ignores_a_late_confirmation() -> None:
    """A linearizable pull reaches its deadline before its read index arrives. The late response triggers no read."""

    async def scenario(world: World) -> None:
        refusal = await world.refusal(linearizable=True, time_left_s=0.01)
        assert refusal.reason is Reason.DEADLINE
        world.handle.read_requests[0](ReadIndex(10, age_ms=0))
        assert not world.replica.reads

    run(scenario)


def test_pull_fails_as_busy_when_too_many_reads_are_pending() -> None:
    async def scenario(world: World) -> None:
        world.handle.answer = Refused(1, 4, busy=True, reason="too many reads are pending")
        assert (await world.refusal(linearizable=True)).reason is Reason.BUSY
        assert (await world.refusal(bounded_ms=10)).reason is Reason.BUSY

    run(scenario)


# --- bounded ----------------------------------------------------------------------------------------------------------


def test_bounded_pull_reuses_a_recent_confirmation_and_reports_its_age() -> None:
    """A 130 ms old confirmation satisfies a staleness limit of 200 ms. A limit of 120 ms needs a new one."""

    async def scenario(world: World) -> None:
        world.handle.answer = ReadIndex(10, age_ms=30)
        first = await world.frame(bounded_ms=200)
        assert 30 <= first.age_ms <= 100
        world.now_s += 0.1
        second = await world.frame(bounded_ms=200)
        assert 130 <= second.age_ms <= 200
        assert len(world.handle.read_requests) == 1, "the second pull reuses the confirmation"
        await world.frame(bounded_ms=120)
        assert len(world.handle.read_requests) == 2, "a stricter limit needs a new confirmation"

    run(scenario)


def test_bounded_pull_needs_a_new_confirmation_after_the_replica_went_back() -> None:
    """The replica was confirmed at entry 10, served entry 20, and was then rebuilt from a snapshot of entry 15."""

    async def scenario(world: World) -> None:
        world.handle.answer = ReadIndex(10, age_ms=0)
        await world.frame(bounded_ms=1000)
        world.handle.current.core = Core(applied_index=20)
        await world.frame(bounded_ms=1000)
        world.handle.current.core, world.handle.answer = Core(applied_index=15), NO_LEADER
        assert (await world.refusal(bounded_ms=1000)).reason is Reason.UNCONFIRMED

    run(scenario)


def test_bounded_pull_works_without_quorum_until_its_limit() -> None:
    """A majority is lost. With a staleness limit of 1 s, a pull succeeds after 0.9 s and fails after 1.1 s."""

    async def scenario(world: World) -> None:
        world.handle.answer = ReadIndex(10, age_ms=0)
        await world.frame(linearizable=True)
        world.handle.answer = NO_LEADER
        world.now_s += 0.9
        frame = await world.frame(bounded_ms=1000)
        assert 900 <= frame.age_ms <= 1000
        world.now_s += 0.2
        refusal = await world.refusal(bounded_ms=1000)
        assert (refusal.reason, refusal.code, refusal.field) == (Reason.UNCONFIRMED, "UNAVAILABLE", "bounded_ms")
        assert "last confirmed 11" in refusal.message
        assert "the staleness limit is 1000 ms" in refusal.message
        assert "majority" in refusal.hint

    run(scenario)


def test_bounded_pull_fails_if_the_replica_was_never_confirmed() -> None:
    async def scenario(world: World) -> None:
        world.handle.answer = NO_LEADER
        assert "never been confirmed" in (await world.refusal(bounded_ms=BOUNDED_MS_MAX)).message
        assert not world.replica.reads

    run(scenario)


def test_confirmation_older_than_the_staleness_limit_is_rejected() -> None:
    """A pull allows 20 ms of staleness, but the confirmation is 50 ms old. The UNCONFIRMED error suggests allowing
    more staleness.
    """

    async def scenario(world: World) -> None:
        world.handle.answer = ReadIndex(10, age_ms=50)
        refusal = await world.refusal(bounded_ms=20)
        assert refusal.reason is Reason.UNCONFIRMED
        assert "more staleness" in refusal.hint

    run(scenario)


def test_bounded_pull_is_reconfirmed_after_waiting_for_a_version() -> None:
    """The pull waits 600 ms with a staleness limit of 500 ms, so it requests a second confirmation."""

    async def scenario(world: World) -> None:
        world.handle.answer = ReadIndex(10, age_ms=0)
        pulled = asyncio.ensure_future(world.frame(version=6, bounded_ms=500))
        await run_pending_tasks()
        assert world.replica.wake is not None
        world.now_s += 0.6
        world.replica.version = 6
        world.replica.wake()
        frame = await pulled
        assert len(world.handle.read_requests) == 2
        assert frame.age_ms <= 500

    run(scenario)


def test_a_slow_reader_gets_no_block_that_is_too_old() -> None:
    """The staleness limit passes between two blocks of one pull. The second block gets a new confirmation."""

    async def scenario(world: World) -> None:
        world.handle.answer = ReadIndex(10, age_ms=0)
        frames = world.pull(blocks=(0, 1), bounded_ms=500)
        await anext(frames)
        world.now_s += 0.6
        assert (await anext(frames)).age_ms <= 500
        assert len(world.handle.read_requests) == 2

    run(scenario)


# --- the replica underneath -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "change",
    [
        lambda world: setattr(world.handle.current, "distrusted", "its digest is odd"),
        lambda world: setattr(world.handle.current, "core", None),
        lambda world: setattr(world.handle.current.core, "applied_index", 9),
        lambda world: world.groups.hosted.update({GROUP: Hosted(GROUP, 70_000, world.handle, None)}),
    ],
    ids=["distrusted", "stopped", "older state", "another replica"],
)
def test_confirmation_is_invalidated_when_replica_state_changes(change: Callable[[World], None]) -> None:
    """The replica is distrusted, stopped, rolled back or replaced. A bounded pull cannot use the earlier
    confirmation.
    """

    async def scenario(world: World) -> None:
        world.handle.answer = ReadIndex(10, age_ms=0)
        await world.frame(bounded_ms=60_000)
        change(world)
        world.handle.answer = NO_LEADER
        await world.refusal(bounded_ms=60_000)
        assert len(world.replica.reads) == 1

    run(scenario)


def test_a_replica_that_is_being_deleted_redirects_a_pull() -> None:
    async def scenario(world: World) -> None:
        del world.groups.hosted[GROUP]
        assert (await world.refusal()).reason is Reason.NOT_LEADER

    run(scenario)


def test_distrusted_replica_rejects_pulls() -> None:
    """A replica is distrusted because of its digest. A pull fails with DAMAGED and includes that reason."""

    async def scenario(world: World) -> None:
        world.handle.current.distrusted = "its digest is odd"
        refusal = await world.refusal()
        assert refusal.reason is Reason.DAMAGED
        assert "its digest is odd" in refusal.message

    run(scenario)


def test_replica_that_may_have_lost_entries_rejects_pulls() -> None:
    """A replica is marked as forgetful. A pull fails with DAMAGED and explains that entries may be lost."""

    async def scenario(world: World) -> None:
        world.handle.current.core = Core(forgetful=True)
        refusal = await world.refusal()
        assert refusal.reason is Reason.DAMAGED
        assert "may have lost entries" in refusal.message

    run(scenario)


def test_ordinary_pull_needs_no_confirmation() -> None:
    async def scenario(world: World) -> None:
        frame = await world.frame()
        assert frame.age_ms == 0
        assert not world.handle.read_requests

    run(scenario)


def test_conditional_pull_sends_weights_only_if_they_are_newer() -> None:
    """With `if_newer_than` at or above the current version, the response has no payload. A linearizable pull still
    requests a confirmation.
    """

    async def scenario(world: World) -> None:
        for newest, status in ((4, BlockStatus.VALUE), (5, BlockStatus.NOT_NEWER), (6, BlockStatus.NOT_NEWER)):
            frame = await world.frame(if_newer_than=newest)
            assert (frame.status, frame.version) == (status, 5)
            assert bool(len(frame.payload)) == (status is BlockStatus.VALUE)
        asking = asyncio.ensure_future(world.frame(if_newer_than=5, linearizable=True))
        await run_pending_tasks()
        assert len(world.handle.read_requests) == 1, "a conditional read also needs a quorum"
        asking.cancel()

    run(scenario)


def test_blocks_are_returned_in_the_requested_codec() -> None:
    """A one-element block is pulled as FP32, BF16 and FP16. Each frame has the codec's size, and the 16-bit frames
    carry the checksum of the encoded bytes.
    """

    async def scenario(world: World) -> None:
        for codec, size in ((Codec.FP32, 4), (Codec.BF16, 2), (Codec.FP16, 2)):
            frame = decode_block(encode_block(await world.frame(codec=codec)))
            assert (frame.codec, len(frame.payload)) == (codec, size)
            assert frame.crc == crc32c(frame.payload) or codec is Codec.FP32

    run(scenario)


# --- validation -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"linearizable": True, "exact": True}, "linearizable"),
        ({"bounded_ms": 5, "exact": True}, "bounded_ms"),
        ({"linearizable": True, "bounded_ms": 5}, "bounded_ms"),
        ({"bounded_ms": BOUNDED_MS_MAX + 1}, "bounded_ms"),
        ({"bounded_ms": 2**64 - 5}, "bounded_ms"),  # -5 as an unsigned integer.
        ({"if_newer_than": 0, "exact": True}, "if_newer_than"),
        ({"if_newer_than": 2**62}, "if_newer_than"),
    ],
)
def test_conflicting_or_out_of_range_consistency_options_are_rejected(fields: dict[str, Any], field: str) -> None:
    defaults: dict[str, Any] = {"blocks": (), "version": 0, "exact": False}
    with pytest.raises(Refusal) as caught:
        checked(PullRequirement(group=1, model=1, generation=1, placement_epoch=1, **{**defaults, **fields}))
    assert (caught.value.reason, caught.value.field) == (Reason.INVALID, field)


def test_block_frame_preserves_its_age() -> None:
    frame = BlockFrame(block=3, step=5, version=5, status=BlockStatus.VALUE, age_ms=1234, payload=b"bits")
    assert decode_block(encode_block(frame)).age_ms == 1234


# --- waiting for versions ---------------------------------------------------------------------------------------------


def test_follower_waits_only_for_the_next_version() -> None:
    """A follower at version 5 waits for version 6, but rejects a pull of version 7 with NOT_READY."""

    async def scenario(world: World) -> None:
        waiting = asyncio.ensure_future(world.frame(version=6))
        await run_pending_tasks()
        assert not waiting.done()
        assert world.handle.waiting_readers == 1
        wake = world.replica.wake
        assert wake is not None
        refusal = await world.refusal(version=7)
        assert refusal.reason is Reason.NOT_READY
        assert "2 updates behind version 7 of block 0" in refusal.message
        world.replica.version = 6
        wake()
        assert (await waiting).version == 6

    run(scenario)


def test_leader_waits_for_a_future_version_until_the_deadline() -> None:
    async def scenario(world: World) -> None:
        world.replica.leading_now = True
        refusal = await world.refusal(version=9, time_left_s=0.02)
        assert refusal.reason is Reason.DEADLINE

    run(scenario)


def test_waiter_is_removed_after_timeout_rejection_or_cancellation() -> None:
    """Three pulls of future versions end in different ways. All their waiters are cancelled, and no pull stays
    active.
    """

    async def scenario(world: World) -> None:
        await world.refusal(version=6, time_left_s=0.02)
        await world.refusal(version=9, time_left_s=0.02)  # A follower rejects this version immediately.
        cancelled_pull = asyncio.ensure_future(world.frame(version=6))
        await run_pending_tasks()
        cancelled_pull.cancel()
        await asyncio.gather(cancelled_pull, return_exceptions=True)
        assert [waiter.cancelled for waiter in world.replica.waiters] == [True] * 3
        assert world.puller.pulls == 0

    run(scenario)
