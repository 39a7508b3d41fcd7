"""A run of blocks is one sum, one log entry and one reply, however the ranks cut their runs (S31 runs-follow-ranks)."""

from dataclasses import replace

import numpy as np
import pytest

from paramserver.common.errors import Reason
from paramserver.model.spec import TensorSpec
from paramserver.numerics.codecs import Codec, encode
from paramserver.server.shard.machine.kinds import decode
from paramserver.server.shard.options import LeaderOptions
from paramserver.wire.frames import PushKind
from tests.push_frames import PushFrame
from tests.unit.server.shard import kit

BLOCK_BYTES = 4 * kit.ELEMENTS


def two_ranks(blocks=4, **more):
    node, spec = kit.started(blocks=blocks, **more)
    return node, kit.Rank(node, spec, 0), kit.Rank(node, spec, 1)


def pending(node):
    """Return the first block, the number of blocks and the kind of each proposed command."""
    commands = [decode(entry.payload) for entry, _ in node.log.pending]
    return [(one.block, one.blocks, one.kind.name) for one in commands]


def replied(rank):
    return [(reply.block, len(reply.blocks), reply.status.name) for reply in rank.replies.replies]


def has_applied_one_step(node, spec):
    blocks = range(len(node.versions()))
    is_right = all(kit.same_bits(node.weights(block), kit.expected_weights(spec, block, 1)) for block in blocks)
    return is_right and node.leader.sum_window.bytes == 0


def test_equal_runs_are_one_entry_and_share_one_reply():
    node, first, second = two_ranks()
    for rank in (first, second):
        rank.push_run(0, 0, 1, 2, 3)
    assert pending(node) == [(0, 4, "GRADIENT")]
    node.settle()
    assert replied(first) == [(0, 4, "APPLIED")]
    assert first.replies.replies[0] is second.replies.replies[0]
    assert [bytes(one.payload) for one in first.replies.frames] == [node.weights(one).tobytes() for one in range(4)]
    assert has_applied_one_step(node, first.spec)


def test_entries_follow_the_last_rank_and_replies_stay_within_each_run():
    node, first, second = two_ranks()
    first.push(0, 0)
    first.push_run(0, 1, 2, 3)
    second.push_run(0, 0, 1, 2)
    assert pending(node) == [(0, 3, "GRADIENT")], "complete sums do not wait for the last block"
    second.push(0, 3)
    node.settle()
    assert replied(first) == [(0, 1, "APPLIED"), (1, 2, "APPLIED"), (3, 1, "APPLIED")]
    assert replied(second) == [(0, 3, "APPLIED"), (3, 1, "APPLIED")]
    assert has_applied_one_step(node, first.spec)


def test_each_block_has_its_own_entry_while_a_replica_lacks_runs():
    node, first, second = two_ranks(blocks=3)
    node.leader.lacking = lambda _: (3,)
    for rank in (first, second):
        rank.push_run(0, 0, 1, 2)
    assert pending(node) == [(block, 1, "GRADIENT") for block in range(3)]
    node.settle()
    assert has_applied_one_step(node, first.spec)


def test_a_command_ends_where_the_kind_of_sum_changes():
    node, first, second = two_ranks()
    for rank in (first, second):
        rank.send(*(rank.frame(0, block, kind=PushKind.GRADIENT if block else PushKind.EMPTY) for block in range(4)))
    assert pending(node) == [(0, 1, "EMPTY"), (1, 3, "GRADIENT")]


def test_a_resent_run_may_have_applied_repeated_and_new_blocks():
    node, first, second = two_ranks(blocks=3)
    first.push_run(0, 0, 1)
    second.push(0, 0)
    node.settle()
    again = kit.Rank(node, first.spec, 0)
    again.push_run(0, 0, 1, 2)
    assert replied(again) == [(0, 1, "DUPLICATE")]
    second.push_run(0, 1, 2)
    node.settle()
    assert replied(again)[1:] == [(1, 2, "APPLIED")]
    assert has_applied_one_step(node, first.spec)


@pytest.mark.parametrize("fault", [{"crc": 1}, {"values": np.full(kit.ELEMENTS, np.nan, "f")}], ids=min)
def test_one_bad_block_rejects_the_entire_run_and_the_rank_may_retry(fault):
    node, first, second = two_ranks(blocks=3)
    first.push_run(0, 0, 1, 2)
    second.send(second.frame(0, 0), second.frame(0, 1, **fault), second.frame(0, 2))
    assert second.replies.refusal.reason in (Reason.CHECKSUM, Reason.NON_FINITE)
    assert (pending(node), first.replies.refusal) == ([], None)
    kit.Rank(node, first.spec, 1).push_run(0, 0, 1, 2)
    node.settle()
    assert has_applied_one_step(node, first.spec)


def test_a_rejected_run_leaves_no_checksum_behind():
    """With one rank, the leader reuses a contribution's CRC for the entry. The mock log verifies that CRC."""
    spec = replace(kit.model_spec(ranks=1), tensors=(TensorSpec("w", (2 << 15,)),), block_bytes=128 << 10)
    node = kit.Node(log := kit.Log())
    log.add(*kit.opening_commands(spec))
    node.lead()
    rank = kit.Rank(node, spec)
    rank.send(rank.frame(0, 0), rank.frame(0, 1, crc=1))
    rank, halves = kit.Rank(node, spec), encode(Codec.BF16, np.ones(1 << 15, "f"))
    rank.push_run(0, 0, 1, codec=Codec.BF16, payload=halves, crc=kit.crc32c(halves))
    assert pending(node) == [(0, 2, "GRADIENT")]


def test_a_run_is_held_if_any_of_its_blocks_is():
    node, first, second = two_ranks(blocks=2)
    first.push(0, 0)
    first.push(0, 1, hold=True)
    second.push_run(0, 0, 1)
    assert pending(node) == []
    first.send(PushFrame(kind=PushKind.RELEASE))
    node.settle()
    assert has_applied_one_step(node, first.spec)


def test_a_run_that_begins_in_the_window_is_admitted_and_the_next_one_waits():
    node, first, second = two_ranks(options=LeaderOptions(window_blocks=1, window_bytes=1))
    first.push_run(0, 0, 1, 2)
    first.push(0, 3)
    assert (node.leader.counters["pushes_taken"], first.held) == (3, True)
    second.push(0, 0)
    second.push_run(0, 1, 2, 3)
    node.settle()
    assert has_applied_one_step(node, first.spec)


def test_a_small_run_follows_a_large_one_to_the_sum_thread():
    node, first, second = two_ranks(loop_bytes=BLOCK_BYTES)
    node.thread.at_once = False
    for rank in (first, second):
        rank.push(0, 0)
    assert (len(node.thread.waiting), pending(node)) == (0, [(0, 1, "GRADIENT")])
    first.push_run(0, 1, 2, 3)
    second.push(0, 1)
    assert len(node.thread.waiting) == 2
    node.thread.run_all()
    second.push(0, 2, 3)
    assert not node.thread.waiting
    node.settle()
    assert has_applied_one_step(node, first.spec)


@pytest.mark.parametrize(
    ("first_block", "more", "field"),
    [
        (2, {}, "further"),
        (0, {"bundled": True}, "bundled"),
        (0, {"more": True}, "more"),
        (0, {"position": b"here"}, "position"),
        (0, {"kind": PushKind.RELEASE}, "kind"),
    ],
)
def test_a_malformed_run_is_rejected(first_block, more, field):
    node, rank, _ = two_ranks(blocks=3)
    rank.send(*[PushFrame(block=first_block, **{"kind": PushKind.EMPTY, **more})] * 2)
    assert (rank.replies.refusal.reason, rank.replies.refusal.field) == (Reason.INVALID, field)
    assert node.leader.sum_window.bytes == 0


def test_a_run_whose_weights_exceed_the_limit_is_rejected_even_without_payloads():
    spec = replace(kit.model_spec(), tensors=(TensorSpec("w", (3 << 19,)),), block_bytes=2 << 20)
    node = kit.Node(log := kit.Log())
    log.add(*kit.opening_commands(spec))
    node.lead()
    rank = kit.Rank(node, spec)
    rank.push_run(0, 0, 1, 2, kind=PushKind.EMPTY)
    assert rank.replies.refusal.reason is Reason.TOO_LARGE
