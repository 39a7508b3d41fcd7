"""Asynchronous training (ASP and SSP) in a data group: per-rank clocks, the leader's limits, and stored formats."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason
from paramserver.model.spec import Mode
from paramserver.numerics.optimizers import adam
from paramserver.numerics.tables.batches import summed
from paramserver.numerics.tables.keys import distinct
from paramserver.server.shard.leader.step_metrics import StepObserver
from paramserver.server.shard.machine.commands import PinShard, SetView
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Duplicate, RejectReason, Updated
from paramserver.server.shard.options import LeaderOptions
from paramserver.wire.table_frames import pack
from paramserver.worker.checkpoint import files
from tests.push_frames import PushFrame
from tests.unit.server.shard import kit

COMPAT = Path(__file__).resolve().parents[4] / "compat"
SPEC = kit.model_spec(blocks=2, optimizer=adam(0.5), mode=Mode.SSP, staleness=1)


def push(rank, step, block=0, **more):
    return kit.update_command(SPEC, block, step, **{"contributors": 1 << rank, "count": 1, **more})


def stored_state():
    """Rank 0 has pushed two steps and rank 1 half of one. The pin was set before the last step."""
    pin = PinShard(model=kit.MODEL, generation=1, number=1, step=0)
    pushes = [push(0, 0), push(0, 0, 1), push(1, 0), pin, push(0, 1), push(0, 1, 1)]
    return kit.machine_with([*kit.opening_commands(SPEC), *pushes])


def test_a_push_that_is_in_the_log_twice_counts_once():
    machine = kit.machine_with(kit.opening_commands(SPEC))
    results = [machine.apply(kit.as_entry(command)) for command in (push(0, 0), push(1, 0), push(0, 0))]
    assert [type(result) for result in results] == [Updated, Updated, Duplicate]
    assert machine.shards[kit.MODEL].block_versions[0].clocks == (1, 1)


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (push(1, 2), RejectReason.AHEAD),
        (push(0, 2, 1), RejectReason.AHEAD),
        (push(1, 1, view=2), RejectReason.VIEW),
        (push(1, 1, contributors=3), RejectReason.CONTRIBUTORS),
        (push(1, 1, contributors=0), RejectReason.CONTRIBUTORS),
        (push(2, 0), RejectReason.CONTRIBUTORS),
    ],
    ids=["gap", "too stale", "another view", "two ranks", "no rank", "unknown rank"],
)
def test_invalid_push_is_rejected_without_effect(command, reason):
    machine = stored_state()
    before = list(machine.shards[kit.MODEL].block_versions)
    assert machine.apply(kit.as_entry(command)).reason is reason
    assert all(old is new for old, new in zip(before, machine.shards[kit.MODEL].block_versions, strict=True))


def test_a_stored_snapshot_has_the_clocks_of_blocks_and_pins():
    """The asynchronous snapshot in tests/compat restores each rank's clocks. A push that it already includes is a
    duplicate, and a missing push is applied.
    """
    machine = ShardMachine(kit.GROUP)
    machine.restore(iter([memoryview((COMPAT / "shard-async.snapshot").read_bytes())]))
    shard = machine.shards[kit.MODEL]
    assert shard.info.create.spec == SPEC
    assert [(block.version, block.clocks) for block in shard.block_versions] == [(3, (2, 1)), (2, (2, 0))]
    assert [shard.clocks_in(kept.scalars) for kept in shard.kept] == [(1, 1), (1, 0)]
    assert isinstance(machine.apply(kit.as_entry(push(1, 0))), Duplicate)
    assert isinstance(machine.apply(kit.as_entry(push(1, 0, 1))), Updated)


def test_stored_format_5_checkpoint_restores_the_clocks():
    checkpoint = files.read(COMPAT / "checkpoint-5.npz")
    assert (checkpoint.spec, checkpoint.step) == (SPEC, 2)
    assert checkpoint.scalars[:, -2:].tolist() == [[2, 1], [2, 0]]


def test_interleaved_row_pieces_of_two_ranks_are_applied_once():
    """Two ranks' pieces alternate in the log and are then replayed, with a snapshot restore after each entry. Each
    push counts exactly once.
    """
    table = replace(paramserver.table(4, paramserver.sgd(1.0), max_rows=2000, buckets=1, init_scale=0.0), name="ids")
    spec = replace(kit.model_spec(blocks=1, mode=Mode.ASP), tables=(table,))
    create, *opening = kit.opening_commands(spec)
    machine, keys = kit.machine_with([replace(create, parts=1), *opening]), distinct(np.arange(400))

    def pieces(rank):
        info = machine.shards[kit.MODEL].info
        rows = b"".join(pack([summed(table, keys, np.full((400, 4), -(10.0**rank), np.float32))]))
        return kit.async_commands(info, rank, PushFrame(block=1, payload=rows, crc=crc32c(rows)))

    log = [piece for pair in zip(pieces(0), pieces(1), strict=True) for piece in pair]
    assert len(log) >= 4
    for piece in [*log, *log]:
        machine.apply(kit.as_entry(piece))
        machine.restore(iter([memoryview(b"".join(map(bytes, machine.snapshot())))]))
    shard = machine.shards[kit.MODEL]
    assert shard.block_versions[1].clocks == (1, 1)
    assert set(shard.stores[0].lookup(keys.hashes)[1].flat) == {11}


def test_rank_with_a_full_window_does_not_block_another():
    """Two ranks each push three blocks into a tiny window, and one of each is admitted before both must wait. All
    six pushes are eventually applied.
    """
    node, spec = kit.started(mode=Mode.ASP, options=LeaderOptions(window_blocks=2, window_bytes=1))
    first, second = (kit.Rank(node, spec, rank) for rank in (0, 1))
    for rank in (first, second):
        rank.push(0, 0, 1, 2)
    assert (node.leader.counters["pushes_taken"], first.held, second.held) == (2, True, True)
    node.settle()
    assert node.versions() == [2, 2, 2]
    assert node.leader.sum_window.bytes == 0


def test_a_paused_leader_admits_no_push_until_it_resumes():
    """One block is pushed before a pause and one during it. The first is applied, and the second waits until the
    leader resumes.
    """
    node, spec = kit.started(mode=Mode.ASP)
    rank = kit.Rank(node, spec)
    rank.push(0, 0)
    node.leader.pause(1)
    rank.push(0, 1)
    node.settle()
    assert (node.versions(), node.leader.drained()) == ([1, 0, 0], True)
    node.leader.resume(1)
    node.settle()
    assert node.versions() == [1, 1, 0]


def test_a_push_that_is_resent_while_it_is_in_the_log_is_logged_once():
    """A rank reconnects and resends a push that has not committed yet. The log keeps one entry, and the new stream
    gets the acknowledgement.
    """
    node, spec = kit.started(mode=Mode.ASP)
    kit.Rank(node, spec).push(0, 0)
    again = kit.Rank(node, spec)
    again.push(0, 0)
    assert len(node.log.pending) == 1
    node.settle()
    assert again.replies.seen == [(0, 1, "APPLIED")]


def test_a_push_in_the_log_does_not_count_after_its_rank_was_claimed_again():
    """A view that reassigns the rank is logged just before the old holder's push. The push is neither applied nor
    acknowledged, and its window space is freed.
    """
    node, spec = kit.started(mode=Mode.ASP)
    fenced = kit.Rank(node, spec)
    node.log.add(SetView(model=kit.MODEL, generation=1, view=kit.view_of(spec, 2, (2, 1))))
    fenced.push(0, 0)
    node.settle()
    assert (node.versions(), fenced.replies.seen, node.alarms) == ([0, 0, 0], [], [])
    assert node.leader.sum_window.bytes == 0


def test_non_finite_gradient_ends_only_its_own_stream():
    """Rank 0 pushes NaN while rank 1 pushes a valid gradient. Rank 0 is rejected, and only rank 1's clock advances."""
    node, spec = kit.started(mode=Mode.ASP)
    wrong, other = (kit.Rank(node, spec, rank) for rank in (0, 1))
    other.push(0, 0)
    wrong.push(0, 0, values=np.full(kit.ELEMENTS, np.nan, np.float32))
    node.settle()
    assert wrong.replies.refusal.reason is Reason.NON_FINITE
    assert [frame.clocks for frame in other.replies.frames] == [(0, 1)]


def test_staleness_counts_the_updates_that_a_push_has_missed():
    """A fast rank pushes twice on current weights and has staleness 0. A slow rank then pushes on version 0 and has
    staleness 2.
    """

    class Recorded(StepObserver):
        def applied_late(self, model, rank, staleness):
            seen.append((rank, staleness))

    node, spec = kit.started(mode=Mode.ASP)
    seen, node.leader.step_metrics = [], Recorded()
    fast, slow = (kit.Rank(node, spec, rank) for rank in (0, 1))
    for rank, step, base_version in ((fast, 0, 0), (fast, 1, 1), (slow, 0, 0)):
        rank.push(step, 0, base_version=base_version)
        node.settle()
    assert seen == [(0, 0), (0, 0), (1, 2)]
