"""How a data group's leader handles pushes: leader changes, retries, backpressure and views.

(S2 judge-after-no-op, S3 acknowledged-is-applied, S5 one-block-order, S8 views)
"""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.interface import ReadIndex, Refused
from paramserver.model.spec import Reduction
from paramserver.server.shard.machine.commands import SetView
from paramserver.server.shard.options import LeaderOptions
from paramserver.wire.frames import PushKind
from tests.unit.server.shard.kit import (
    MODEL,
    Log,
    Node,
    Rank,
    expected_weights,
    model_spec,
    opening_commands,
    same_bits,
    started,
    update_command,
    view_of,
)


def test_push_is_acknowledged_with_new_weights_after_apply() -> None:
    """Two ranks push three blocks, which become three log entries. Both ranks get the updated weights, but only
    after the entries are applied.
    """
    node, spec = started()
    ranks = [Rank(node, spec, rank) for rank in (0, 1)]
    for rank in ranks:
        assert rank.replies.opened
        rank.push(0, 0, 1, 2)
    assert len(node.log.pending) == 3
    assert ranks[0].replies.frames == [], "nothing is acknowledged before it is applied"
    node.settle()
    for rank in ranks:
        assert rank.replies.seen == [(block, 1, "APPLIED") for block in range(3)]
        for frame in rank.replies.frames:
            assert bytes(frame.payload) == expected_weights(spec, frame.block, 1).tobytes()


def test_reply_includes_weights_only_on_request() -> None:
    """A rank requests weights for only the second of two blocks. The first reply has no payload but still carries
    the checksum of the weights.
    """
    node, spec = started(ranks=1)
    rank = Rank(node, spec, want_weights=False)
    rank.push(0, 0)
    rank.push(0, 1, want_weights=True)
    node.settle()
    assert [len(frame.payload) > 0 for frame in rank.replies.frames] == [False, True]
    assert rank.replies.frames[0].crc == crc32c(node.weights(0).tobytes())


def test_weights_in_a_reply_are_not_copied() -> None:
    node, spec = started(ranks=1)
    rank = Rank(node, spec)
    rank.push(0, 0)
    node.settle()
    payload = np.frombuffer(rank.replies.frames[0].payload, np.float32)
    assert np.shares_memory(payload, node.weights(0))


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 2, 0)])
def test_weights_are_bit_identical_for_any_arrival_order(order: tuple[int, ...]) -> None:
    """Three ranks push three steps in the given order. Every block is bit-identical to the reference result."""
    node, spec = started(ranks=3)
    ranks = [Rank(node, spec, rank) for rank in range(3)]
    for step in range(3):
        for rank in order:
            ranks[rank].push(step, 0, 1, 2)
        node.settle()
    for block in range(3):
        assert same_bits(node.weights(block), expected_weights(spec, block, 3))


def test_sum_reduction_does_not_divide_by_the_rank_count() -> None:
    node, spec = started(reduction=Reduction.SUM)
    before = node.weights(0).copy()
    for rank in (0, 1):
        Rank(node, spec, rank).push(0, 0, values=np.full(1024, 1.0, np.float32))
    node.settle()
    assert same_bits(node.weights(0), before - np.float32(0.5) * np.float32(2.0))


# --- S2: a new leader checks no push before its no-op is applied ---------------------------------------------------


def replaced_leader(behind: int) -> tuple[Node, Node, Log]:
    """Return the old leader, the new leader and their log after five steps. The new leader lags by `behind` entries."""
    spec = model_spec(ranks=1, blocks=1)
    log = Log()
    log.add(*opening_commands(spec), *(update_command(spec, 0, step) for step in range(5)))
    old, new = Node(log, 1), Node(log, 2)
    old.apply()
    new.apply(len(log.committed) - behind)
    new.leader.leader_changed(2, 2)
    return old, new, log


def test_new_leader_holds_pushes_until_its_no_op_is_applied() -> None:
    """A valid push of step 5 reaches a new leader that lags by three entries. The push waits and is then applied."""
    _, new, _ = replaced_leader(behind=3)
    rank = Rank(new, model_spec(ranks=1, blocks=1))
    rank.push(5, 0)
    assert rank.replies.refusal is None, "step 5 is valid although this replica lags"
    assert rank.held
    assert not rank.replies.opened
    new.apply()
    assert rank.held
    new.leader.leading(2)
    assert rank.replies.opened
    new.settle()
    assert rank.replies.seen == [(0, 6, "APPLIED")]


def test_new_leader_replies_to_an_applied_push_with_duplicate_and_weights() -> None:
    old, new, _ = replaced_leader(behind=3)
    rank = Rank(new, model_spec(ranks=1, blocks=1))
    rank.push(4, 0)
    new.lead(2)
    assert rank.replies.seen == [(0, 5, "DUPLICATE")]
    assert bytes(rank.replies.frames[0].payload) == old.weights(0).tobytes()


def test_push_one_step_ahead_of_the_leader_waits() -> None:
    """A worker may have read version 1 from a follower before the leader applied it. Its push waits and then
    succeeds (S2 judge-after-no-op).
    """
    node, spec = started(ranks=1, blocks=1)
    first = Rank(node, spec)
    first.push(0, 0)
    node.log.commit()
    follower = Node(node.log, 2)
    follower.apply()
    assert follower.versions() == [1]
    ahead = Rank(node, spec)
    ahead.push(1, 0)
    assert ahead.held
    assert ahead.replies.refusal is None
    node.apply()
    node.settle()
    assert ahead.replies.seen == [(0, 2, "APPLIED")]


def test_a_follower_names_the_leader() -> None:
    """A rank opens a push stream on a follower. The NOT_LEADER error gives the leader's address and term."""
    node, spec = started()
    follower = Node(node.log, 2)
    follower.apply()
    follower.leader.leader_changed(1, 4)
    with pytest.raises(Refusal) as caught:
        Rank(follower, spec)
    assert caught.value.reason is Reason.NOT_LEADER
    assert (caught.value.leader_address, caught.value.term) == ("node1:7000", 4)


def test_a_deposed_leader_drops_open_sums_and_ends_streams() -> None:
    """A leader with one of two contributions is deposed and reelected. The sum completes only after that
    contribution is resent.
    """
    node, spec = started()
    rank = Rank(node, spec)
    rank.push(0, 0)
    node.leader.deposed(2)
    assert rank.replies.refusal is not None
    assert rank.replies.refusal.reason is Reason.NOT_LEADER
    node.lead(3)
    other = Rank(node, spec, 1)
    other.push(0, 0)
    assert node.log.pending == [], "a contribution from an earlier term must not count"
    Rank(node, spec, 0).push(0, 0)
    assert len(node.log.pending) == 1


@pytest.mark.parametrize(("leads", "reason"), [(True, Reason.FAR_AHEAD), (False, Reason.NOT_LEADER)])
def test_leader_confirms_leadership_before_rejecting_a_far_ahead_push(leads: bool, reason: Reason) -> None:
    """A rank pushes five steps ahead, perhaps after training with a newer leader. It gets FAR_AHEAD only if a quorum
    confirms this leader, and NOT_LEADER otherwise.
    """
    node, spec = started(ranks=1)
    node.asked = []
    rank = Rank(node, spec)
    rank.push(5, 0)
    assert rank.replies.refusal is None
    (respond,) = node.asked
    respond(ReadIndex(node.applied, 0) if leads else Refused(0, 0))
    assert rank.replies.refusal is not None
    assert rank.replies.refusal.reason is reason


def test_sum_computed_in_an_earlier_term_is_not_proposed() -> None:
    """The leader is deposed and reelected before the result of a sum is delivered. It does not propose that sum."""
    node, spec = started(ranks=1)
    node.thread.at_once = False
    Rank(node, spec).push(0, 0)
    work, done = node.thread.waiting.popleft()
    summed = work()
    node.leader.deposed(2)
    node.lead(3)
    done(summed)
    assert node.log.pending == []


def test_waiting_stream_is_redirected_when_another_node_leads() -> None:
    """A push waits on a node that is still catching up, and node 1 becomes leader. The push is released, and the
    error gives node 1's address.
    """
    _, new, _ = replaced_leader(behind=3)
    rank = Rank(new, model_spec(ranks=1, blocks=1))
    rank.push(5, 0)
    new.leader.leader_changed(1, 3)
    assert rank.replies.refusal is not None
    assert rank.replies.refusal.leader_address == "node1:7000"
    assert not rank.held


def test_step_is_applied_once_across_a_leader_change() -> None:
    """The old leader's entries are either committed or lost, and the ranks resend the step. The weights match a
    fault-free run in both cases (S1 exactly-once, P4).
    """
    for committed in (False, True):
        node, spec = started()
        for rank in (0, 1):
            Rank(node, spec, rank).push(0, 0, 1, 2)
        if committed:
            node.log.commit()
        else:
            node.log.lose()
        node.leader.deposed(2)
        new = Node(node.log, 2)
        new.lead(2)
        ranks = [Rank(new, spec, rank) for rank in (0, 1)]
        for rank in ranks:
            rank.push(0, 0, 1, 2)
        new.settle()
        assert new.versions() == [1, 1, 1]
        for block in range(3):
            assert same_bits(new.weights(block), expected_weights(spec, block, 1))
        assert {status for *_, status in ranks[0].replies.seen} == {"DUPLICATE" if committed else "APPLIED"}


# --- retries --------------------------------------------------------------------------------------------------------


def test_resent_contribution_counts_once_and_new_stream_gets_reply() -> None:
    """A rank resends a block on a new stream, which supersedes its old one. The weights match the reference."""
    node, spec = started()
    old = Rank(node, spec, 0)
    old.push(0, 0)
    new = Rank(node, spec, 0)
    assert old.replies.refusal is not None
    assert old.replies.refusal.reason is Reason.SUPERSEDED
    new.push(0, 0)
    Rank(node, spec, 1).push(0, 0)
    node.settle()
    assert same_bits(node.weights(0), expected_weights(spec, 0, 1))
    assert old.replies.frames == []
    assert new.replies.seen == [(0, 1, "APPLIED")]


def test_resent_contribution_waits_for_its_pending_log_entry() -> None:
    """A rank reconnects and resends a block whose sum has not committed yet. No second entry is proposed, and the
    new stream gets the acknowledgement.
    """
    node, spec = started(ranks=1)
    Rank(node, spec).push(0, 0)
    assert len(node.log.pending) == 1
    again = Rank(node, spec)
    again.push(0, 0)
    assert len(node.log.pending) == 1
    assert not again.held
    node.settle()
    assert again.replies.seen == [(0, 1, "APPLIED")]


def test_a_closed_stream_leaves_its_contributions_in_the_sum() -> None:
    """Rank 0 pushes and disconnects before rank 1 pushes. The update is applied, and no reply goes to the closed
    stream.
    """
    node, spec = started()
    gone, other = Rank(node, spec, 0), Rank(node, spec, 1)
    gone.push(0, 0)
    gone.stream.close()
    other.push(0, 0)
    node.settle()
    assert node.versions()[0] == 1
    assert gone.replies.frames == []


def test_sum_rejected_by_a_busy_log_is_proposed_again() -> None:
    """The log is busy when the second block's sum is ready. Both blocks are applied once the log accepts proposals
    again.
    """
    node, spec = started(ranks=1)
    rank = Rank(node, spec)
    rank.push(0, 0)
    node.log.busy = True
    rank.push(0, 1)
    node.log.busy = False
    node.settle()
    assert rank.replies.seen == [(0, 1, "APPLIED"), (1, 1, "APPLIED")]


def test_push_fails_on_a_full_disk_and_can_be_retried() -> None:
    """The error includes a retry delay (W5 disk-reserve). Nothing was appended, so the same block succeeds once
    there is space.
    """
    node, spec = started(ranks=1)
    rank = Rank(node, spec)
    node.log.full = True
    rank.push(0, 0)
    node.settle()
    refusal = rank.replies.refusal
    assert refusal is not None
    assert (refusal.reason, refusal.code, refusal.retryable) == (Reason.DISK_FULL, "RESOURCE_EXHAUSTED", True)
    assert refusal.retry_after_ms > 0
    node.log.full = False
    again = Rank(node, spec)
    again.push(0, 0, 1)
    node.settle()
    assert again.replies.seen == [(0, 1, "APPLIED"), (1, 1, "APPLIED")]


def test_frames_on_an_ended_stream_are_dropped_without_blocking() -> None:
    node, spec = started()
    rank = Rank(node, spec)
    node.leader.deposed(2)
    rank.push(0, 0, 1)
    assert not rank.held
    assert not rank.queue


# --- S5: the window -------------------------------------------------------------------------------------------------


def test_fast_rank_is_throttled_by_the_window() -> None:
    """With a window of two blocks, the fast rank's third block waits until the slow rank completes the first. All
    blocks are eventually applied.
    """
    node, spec = started(blocks=6, options=LeaderOptions(window_blocks=2))
    fast, slow = Rank(node, spec, 0), Rank(node, spec, 1)
    fast.push(0, *range(6))
    assert len(fast.queue) == 3
    assert fast.held
    slow.push(0, 0)
    assert len(fast.queue) == 2, "block 0 is proposed, so the window moved by one"
    slow.push(0, *range(1, 6))
    node.settle()
    assert fast.replies.seen == slow.replies.seen == [(block, 1, "APPLIED") for block in range(6)]


@pytest.mark.parametrize("window", [1, 2, 3, 16])
def test_ranks_at_different_blocks_do_not_deadlock(window: int) -> None:
    """One of three ranks reconnects during each step. Both steps complete with the reference weights for every
    window size.
    """
    node, spec = started(ranks=3, blocks=7, options=LeaderOptions(window_blocks=window))
    ranks = [Rank(node, spec, rank) for rank in range(3)]
    for step in range(2):
        for number, rank in enumerate(ranks):
            rank.push(step, *range(7))
            if number == 1:
                # This rank reconnects and resends from its lowest unacknowledged block.
                ranks[1] = Rank(node, spec, 1)
                ranks[1].push(step, *range(7))
        node.settle()
    assert node.versions() == [2] * 7
    for block in range(7):
        assert same_bits(node.weights(block), expected_weights(spec, block, 2))


def test_out_of_order_blocks_are_rejected_to_prevent_deadlock() -> None:
    """A rank pushes its blocks in reverse, which would deadlock a limited window. It gets OUT_OF_ORDER and can retry
    in order (bug: any_block_order).
    """
    node, spec = started(blocks=6, options=LeaderOptions(window_blocks=2))
    first, second = Rank(node, spec, 0), Rank(node, spec, 1)
    first.push(0, *range(6))
    second.push(0, *reversed(range(6)))
    refusal = second.replies.refusal
    assert refusal is not None, "the rank would wait forever"
    assert refusal.reason is Reason.OUT_OF_ORDER
    assert (refusal.field, refusal.expected, refusal.received) == ("block", "0", "5")
    again = Rank(node, spec, 1)
    again.push(0, *range(6))
    node.settle()
    assert node.versions() == [1] * 6


def test_new_stream_may_omit_acknowledged_blocks() -> None:
    """A rank reconnects after blocks 0 and 1 are applied and sends only blocks 2 and 3. Both are applied."""
    node, spec = started(ranks=1, blocks=4)
    Rank(node, spec).push(0, 0, 1)
    node.settle()
    again = Rank(node, spec)
    again.push(0, 2, 3)
    node.settle()
    assert again.replies.seen == [(2, 1, "APPLIED"), (3, 1, "APPLIED")]


def test_open_sums_are_limited_by_the_window() -> None:
    """Three of four ranks push 40 blocks each into a window of three blocks. The leader accepts nine pushes."""
    node, spec = started(ranks=4, blocks=40, options=LeaderOptions(window_blocks=3))
    for rank in range(3):
        Rank(node, spec, rank).push(0, *range(40))
    assert node.leader.counters["pushes_taken"] == 9


# --- S10, S6: skip and empty ----------------------------------------------------------------------------------------


def test_skip_from_one_rank_skips_the_update() -> None:
    """One rank pushes a gradient and the other pushes SKIP. The version advances, and the reply carries the
    unchanged weights.
    """
    node, spec = started()
    before = node.weights(0)
    Rank(node, spec, 0).push(0, 0)
    skipping = Rank(node, spec, 1)
    skipping.push(0, 0, kind=PushKind.SKIP)
    node.settle()
    assert node.versions()[0] == 1
    assert node.weights(0) is before
    assert bytes(skipping.replies.frames[0].payload) == before.tobytes()


def test_an_empty_contribution_counts_as_zeros() -> None:
    node, spec = started()
    before = node.weights(0).copy()
    Rank(node, spec, 0).push(0, 0, values=np.full(1024, 4.0, np.float32))
    Rank(node, spec, 1).push(0, 0, kind=PushKind.EMPTY)
    node.settle()
    assert same_bits(node.weights(0), before - np.float32(0.5) * np.float32(2.0))


def test_all_empty_contributions_only_advance_the_version() -> None:
    """Both ranks push EMPTY for a block. It reaches version 1 and keeps the same weight buffer."""
    node, spec = started()
    before = node.weights(0)
    for rank in (0, 1):
        Rank(node, spec, rank).push(0, 0, kind=PushKind.EMPTY)
    node.settle()
    assert node.versions()[0] == 1
    assert node.weights(0) is before


# --- S8: views ------------------------------------------------------------------------------------------------------


def set_view(node: Node, view: object) -> None:
    node.log.add(SetView(model=MODEL, generation=1, view=view))  # type: ignore[arg-type]
    node.apply()


def test_a_new_view_drops_sums_and_ends_streams() -> None:
    """The view changes after one of two contributions. That rank gets VIEW_CHANGED, and the step completes only
    after it pushes again.
    """
    node, spec = started()
    rank = Rank(node, spec, 0)
    rank.push(0, 0)
    set_view(node, view_of(spec, 2, (1, 2)))
    assert rank.replies.refusal is not None
    assert (rank.replies.refusal.reason, rank.replies.refusal.view) == (Reason.VIEW_CHANGED, 2)
    Rank(node, spec, 1, view=2, lease_epoch=2).push(0, 0)
    assert node.log.pending == []
    Rank(node, spec, 0, view=2).push(0, 0)
    node.settle()
    assert same_bits(node.weights(0), expected_weights(spec, 0, 1))


def test_in_flight_update_of_the_old_view_is_rejected() -> None:
    """An update commits after a view change and has no effect. The step then succeeds in the new view without an
    alarm.
    """
    node, spec = started()
    for rank in (0, 1):
        Rank(node, spec, rank).push(0, 0)
    in_flight, node.log.pending = node.log.pending, []
    set_view(node, view_of(spec, 2, (1, 2)))
    node.log.pending = in_flight
    ranks = [Rank(node, spec, 0, view=2), Rank(node, spec, 1, view=2, lease_epoch=2)]
    ranks[0].push(0, 0)
    node.settle()
    assert node.versions()[0] == 0, "a command from the old view must not apply after the view change"
    assert ranks[0].replies.refusal is None
    ranks[1].push(0, 0)
    node.settle()
    assert node.versions()[0] == 1
    assert node.alarms == []


def test_push_for_newer_view_waits_and_older_view_is_rejected() -> None:
    """A stream for view 2 opens once the leader applies that view. Streams for view 1 then fail with VIEW_CHANGED or
    STALE_LEASE.
    """
    node, spec = started()
    newer = Rank(node, spec, 0, view=2, lease_epoch=2)
    newer.push(0, 0)
    assert newer.held
    assert not newer.replies.opened
    set_view(node, view_of(spec, 2, (2, 1)))
    assert newer.replies.opened
    assert not newer.held
    with pytest.raises(Refusal) as older:
        Rank(node, spec, 1, view=1)
    assert (older.value.reason, older.value.view) == (Reason.VIEW_CHANGED, 2)
    with pytest.raises(Refusal) as taken:
        Rank(node, spec, 0, view=1, lease_epoch=1)
    assert (taken.value.reason, taken.value.epoch) == (Reason.STALE_LEASE, 2)


def test_old_view_contribution_is_never_applied_in_the_new_view() -> None:
    """The state machine applies a new view before the leader is notified. A sum that is built in that gap is
    rejected.
    """
    node, spec = started()
    old = Rank(node, spec, 0)
    node.log.add(SetView(model=MODEL, generation=1, view=view_of(spec, 2, (2, 1))))
    applied_unheard = node.machine.apply(node.log.committed[-1])
    old.push(0, 0)
    Rank(node, spec, 1).push(0, 0)
    node.log.commit()
    assert applied_unheard.changed
    assert node.machine.apply(node.log.committed[-1]).reason == "VIEW"


def test_unclaimed_rank_cannot_push() -> None:
    node, spec = started()
    set_view(node, view_of(spec, 2, (1, 0)))
    with pytest.raises(Refusal) as caught:
        Rank(node, spec, 1, view=2, lease_epoch=0)
    assert caught.value.reason is Reason.STALE_LEASE


# --- limits ---------------------------------------------------------------------------------------------------------


def test_push_streams_are_limited() -> None:
    """With a limit of two streams, a third is rejected with RESOURCE_EXHAUSTED and the configured retry delay."""
    node, spec = started(options=LeaderOptions(streams_max=2))
    for _ in range(2):
        Rank(node, spec, 0, view=9)
    with pytest.raises(Refusal) as caught:
        Rank(node, spec, 0, view=9)
    assert (caught.value.reason, caught.value.code) == (Reason.BUSY, "RESOURCE_EXHAUSTED")
    assert caught.value.retry_after_ms == LeaderOptions().retry_after_ms


def test_worker_thread_skips_a_dropped_sum() -> None:
    node, spec = started(ranks=1)
    node.thread.at_once = False
    Rank(node, spec).push(0, 0)
    node.leader.deposed(2)
    work, _ = node.thread.waiting[0]
    assert work() is None, "neither checked nor summed"


def test_options_report_all_problems() -> None:
    problems = LeaderOptions(window_blocks=0, waiters_max=-1).validate()
    assert [problem.field for problem in problems] == ["window_blocks", "waiters_max"]
    assert LeaderOptions().validate() == []


def test_a_frame_may_not_be_offered_before_the_last_was_admitted() -> None:
    node, spec = started(options=LeaderOptions(window_blocks=1))
    rank = Rank(node, spec)
    rank.push(0, 0, 1)
    with pytest.raises(ValueError, match="not admitted"):
        rank.stream.offer(rank.frame(0, 2), lambda: None)


# --- C6: leadership transfer ----------------------------------------------------------------------------------------


def test_leadership_transfer_commits_complete_sums_and_holds_new_pushes() -> None:
    """When the transfer begins (C6 planned-transfer), block 0 has both contributions and block 1 has one. Only block
    0 is applied.
    """
    node, spec = started()
    node.thread.at_once = False
    ranks = [Rank(node, spec, rank) for rank in (0, 1)]
    ranks[0].push(0, 0, 1)
    ranks[1].push(0, 0)
    assert not node.leader.drained()
    node.leader.handing_over(2)
    ranks[1].push(0, 1)
    ranks[0].push(0, 2)
    assert [rank.held for rank in ranks] == [True, True]
    node.thread.run_all()
    assert node.leader.drained()
    node.settle()
    assert node.versions() == [1, 0, 0]
    assert [rank.replies.seen for rank in ranks] == [[(0, 1, "APPLIED")]] * 2
    node.leader.deposed(1)
    node.leader.leader_changed(2, 2)
    for rank in ranks:
        assert rank.replies.refusal is not None
        assert rank.replies.refusal.reason is Reason.NOT_LEADER


def test_blocks_resent_after_a_leadership_transfer_count_once() -> None:
    """The ranks resend all unacknowledged blocks to the new leader. The committed block is a duplicate, and the
    weights match the reference (C6 planned-transfer, S1 exactly-once).
    """
    old, spec = started()
    new = Node(old.log, 2)
    before = [Rank(old, spec, rank) for rank in (0, 1)]
    before[0].push(0, 0, 1)
    before[1].push(0, 0)
    old.leader.handing_over(2)
    old.log.commit()  # block 0, proposed before
    old.leader.deposed(1)
    old.leader.leader_changed(2, 2)
    new.lead(2)
    after = [Rank(new, spec, rank) for rank in (0, 1)]
    for rank in after:
        rank.push(0, 0, 1, 2)
    new.settle()
    assert new.versions() == [1, 1, 1]
    for block in range(3):
        assert same_bits(new.weights(block), expected_weights(spec, block, 1))
    assert {rank.replies.seen[0] for rank in after} == {(0, 1, "DUPLICATE")}


def test_aborted_leadership_transfer_resumes_pending_pushes() -> None:
    """During a transfer, one sum cannot be proposed and other pushes wait. Aborting the transfer resumes both, with
    no applied entry to trigger it.
    """
    node, spec = started()
    node.thread.at_once = False
    ranks = [Rank(node, spec, rank) for rank in (0, 1)]
    for rank in ranks:
        rank.push(0, 0)
    node.leader.handing_over(2)
    for rank in ranks:
        rank.push(0, 1)
    node.log.busy = True  # Consensus rejects proposals during the transfer.
    node.thread.run_all()
    assert not node.leader.drained()
    node.log.busy = False
    node.leader.handing_over(0)
    node.thread.run_all()
    node.settle()
    assert node.versions() == [1, 1, 0]
