"""Staged and returned sums in one data group (S19 staged-sums, S20 checked-copies).

A staged sum is logged early, and applied when the ranks release its step.
"""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from paramserver.model.layout import Layout
from paramserver.model.plan import StepPlan, encode_plan
from paramserver.numerics.norms import SKIPPED
from paramserver.numerics.optimizers import adamw
from paramserver.server.shard.machine import commands
from paramserver.server.shard.machine.commands import ApplyStaged, HoldShard, SetRate, SetView
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Duplicate, RejectReason
from paramserver.wire.frames import BlockStatus, PushKind
from paramserver.worker.push.local_update import BlockState, LocalCopy
from tests.push_frames import PushFrame
from tests.unit.server.shard import kit
from tests.unit.server.shard.kit import MODEL, Log, Node, Rank

COMPAT = Path(__file__).resolve().parents[3] / "compat"
SPEC = kit.model_spec(blocks=4, optimizer=adamw(0.1), param_groups=(adamw(0.1),))
PLAN = encode_plan(StepPlan(SPEC.param_groups, max_grad_norm=1.0))
BLOCKS = (1, 3)
NORM = 8.0


def started(*, striped=True):
    """Return the leader of striped blocks 1 and 3. With `striped=False`, it has all four blocks and stages nothing."""
    create = replace(kit.create_command(SPEC, first=1, blocks=2), stride=2) if striped else kit.create_command(SPEC)
    log, initial = Log(), (kit.initial_command(SPEC, block) for block in (BLOCKS if striped else range(4)))
    log.add(create, *initial, *kit.opening_commands(SPEC)[-2:])
    node = Node(log)
    node.lead()
    return node


def pushed(node, blocks=BLOCKS, *, scale=1, **hello):
    ranks = [Rank(node, SPEC, rank, **hello) for rank in range(2)]
    for rank in ranks:
        for block in blocks:
            values = kit.gradient(SPEC, step=0, rank=rank.rank, block=block) * np.float32(scale)
            rank.push(0, block, plan=PLAN, values=values)
    return ranks


def release(ranks, norm=NORM):
    for rank in ranks:
        rank.send(PushFrame(block=1, step=0, kind=PushKind.RELEASE, norm=norm))


def digests(machine):
    shard = machine.shards[MODEL]
    return [shard.block_versions[shard.info.index_of(block)].digests[-1] for block in BLOCKS]


def without_staging(norm=NORM):
    node = started(striped=False)
    ranks = pushed(node, range(4))
    assert not node.log.pending
    release(ranks, norm)
    node.settle()
    return digests(node.machine)


def pending(node):
    return [commands.decode(entry.payload) for entry, _ in node.log.pending]


@pytest.mark.parametrize("norm", [NORM, SKIPPED])
def test_staged_sums_are_applied_by_one_command_after_the_release(norm):
    """The sums are logged immediately but applied only after both ranks release the step. The result matches a run
    without staging.
    """
    node = started()
    ranks = pushed(node)
    assert [(command.block, command.staged) for command in pending(node)] == [(1, True), (3, True)]
    node.settle()
    release(ranks[:1], norm)
    assert (node.versions(), pending(node)) == ([0, 0], [])
    release(ranks[1:], norm)
    assert pending(node) == [ApplyStaged(model=MODEL, generation=1, view=1, step=0, norm=norm, blocks=BLOCKS)]
    node.settle()
    assert digests(node.machine) == without_staging(norm)
    assert ranks[0].replies.seen[-2:] == [(1, 1, "APPLIED"), (3, 1, "APPLIED")]
    assert node.machine.shards[MODEL].staged == [None, None]


def restored(chunks):
    machine = ShardMachine(kit.GROUP)
    machine.restore(memoryview(bytes(chunk)) for chunk in chunks)
    return machine


def test_a_snapshot_between_the_two_commits_keeps_the_staged_sums():
    """A snapshot is taken between staging and release. The restored replica applies the release and gets the
    reference digests.
    """
    node = started()
    ranks = pushed(node)
    node.settle()
    chunks = node.machine.snapshot()
    release(ranks)
    ((entry, _),) = node.log.pending
    predicted = node.machine.lent_bytes(entry)
    node.settle()
    assert node.machine.lent_bytes() == predicted == 3 * 4 * (1024 + 924)  # two moments and the sum
    machine = restored(chunks)
    machine.apply(entry)
    assert digests(machine) == without_staging()


def test_stored_format_7_log_and_snapshot_agree():
    """Replaying the stored log up to the release reproduces the stored snapshot. The release then updates both
    staged blocks.
    """
    data, entries = (COMPAT / "shard-7.commands").read_bytes(), []
    while data:
        end = 4 + int.from_bytes(data[:4], "little")
        entries.append(kit.as_entry(data[4:end]))
        data = data[end:]
    stored, replayed = (COMPAT / "shard-7.snapshot").read_bytes(), ShardMachine(kit.GROUP)
    for entry in entries[:-1]:
        replayed.apply(entry)
    assert stored.startswith(b"PSSHARD\x07")
    assert b"".join(map(bytes, replayed.snapshot())) == stored.replace(b"PSSHARD\x07", b"PSSHARD\x0a")
    machine = restored([stored])
    before = [block.weights for block in machine.shards[MODEL].block_versions]
    results = machine.apply(entries[-1]).results
    assert [(result.block, result.version, result.norm) for result in results] == [(1, 1, NORM), (3, 1, NORM)]
    for result, weights in zip(results, before, strict=True):  # AdamW's first step has the size of the rate
        np.testing.assert_allclose(np.median(abs(result.weights - weights)), 0.1, atol=1e-3)


def test_a_new_leader_applies_the_sums_that_it_staged_itself():
    """Sums from an earlier term are still staged, and a busy log delays their replacements. The release waits until
    the new sums are logged.
    """
    node = started()
    pushed(node, scale=3)
    node.settle()
    node.leader.deposed(2)
    node.lead(2)
    node.log.busy = True
    ranks = pushed(node)
    node.log.busy = False
    release(ranks)
    assert pending(node) == []
    node.apply()
    node.settle()
    assert digests(node.machine) == without_staging()


def test_a_release_that_finds_the_log_busy_is_proposed_again():
    """The ranks release a staged step while the log is busy. The release stays pending, and the final digests match
    a run without staging.
    """
    node = started()
    ranks = pushed(node)
    node.log.busy = True
    release(ranks)
    node.log.busy = False
    assert not node.leader.drained()
    node.settle()
    assert digests(node.machine) == without_staging()


def test_a_new_view_discards_the_staged_sums():
    """A view change commits just before the release of two staged sums. Both are rejected as NOT_STAGED, and no
    block advances.
    """
    node = started()
    ranks = pushed(node)
    node.settle()
    release(ranks)
    node.log.add(SetView(model=MODEL, generation=1, view=kit.view_of(SPEC, 2)))
    node.log.commit()
    assert [result.reason for result in node.apply()[-1].results] == [RejectReason.NOT_STAGED] * 2
    assert (node.versions(), node.machine.shards[MODEL].staged, node.alarms) == ([0, 0], [None, None], [])


def test_a_repeated_command_applies_nothing():
    node = started()
    release(pushed(node))
    entry = node.log.pending[-1][0]
    node.settle()
    assert [type(result) for result in node.machine.apply(entry).results] == [Duplicate] * 2
    assert digests(node.machine) == without_staging()


def test_staged_sums_wait_for_a_change_of_the_learning_rate():
    """A hold blocks a released step. The step is applied once the new rate of 0 arrives, so the weights are
    unchanged.
    """
    node, change = started(), {"model": MODEL, "generation": 1, "number": 1, "step": 0}
    ranks = pushed(node)
    release(ranks)
    node.log.add(HoldShard(**change))
    node.settle()
    assert node.versions() == [0, 0]
    node.log.add(SetRate(**change, learning_rate=0.0))
    node.apply()
    node.settle()
    assert node.versions() == [1, 1]
    assert kit.same_bits(node.weights(1), kit.initial_values(SPEC, 1))


def test_a_block_of_another_stripe_is_rejected():
    (rank, _) = pushed(started(), [2])
    assert "1 to 3 in steps of 2" in rank.replies.refusal.message


@pytest.mark.parametrize("stale", [False, True])
def test_a_worker_keeps_its_update_only_if_the_digest_matches(stale):
    """A worker computes the update locally from the returned sums. If those sums are stale, its digests differ from
    the server's and it discards the result.
    """
    node, copy, target = started(), LocalCopy(Layout(SPEC), None), np.zeros(SPEC.parameters, np.float32)
    shard = node.machine.shards[MODEL]
    for block, seen, own in zip(BLOCKS, shard.block_versions, shard.private, strict=True):
        copy.blocks[block] = BlockState(0, seen.weights, tuple(map(np.copy, own.slots)), own.scalars)
    ranks = pushed(node, want_sums=True, want_weights=False)
    sums = list((pushed(started(), scale=3, want_sums=True) if stale else ranks)[0].replies.replies)
    release(ranks)
    node.settle()
    step = copy.begin(0, PLAN, target, SPEC.log_codec)
    for reply in sums:
        step.summed(reply.block, reply.blocks[0], reply.divisor)
    applied = [(one.block, one.blocks[0], one) for one in ranks[0].replies.replies if one.status is BlockStatus.APPLIED]
    assert [(step.applied(*one), len(one[1].payload)) for one in applied] == [(not stale, 0)] * 2
    assert list(copy.blocks) == ([] if stale else list(BLOCKS))
    assert kit.same_bits(target[1024:2048], np.zeros(1024, np.float32) if stale else node.weights(1))


@pytest.mark.parametrize("holds", [False, True])
def test_single_block_model_needs_no_release_unless_held(holds):
    """The leader computes the clipping norm itself and proposes the update. It waits for a release only if a rank
    requested a hold.
    """
    spec, log = kit.model_spec(blocks=1, optimizer=adamw(0.1), param_groups=(adamw(0.1),)), Log()
    log.add(*kit.opening_commands(spec))
    node = Node(log)
    node.lead()
    ranks = [Rank(node, spec, rank) for rank in range(2)]
    values = np.zeros_like(kit.gradient(spec, step=0, rank=0, block=0))
    values[0] = NORM
    for rank in ranks:
        rank.push(0, 0, plan=PLAN, values=values, hold=holds and rank is ranks[0])
    if holds:
        assert not node.log.pending
        ranks[0].send(PushFrame(block=0, step=0, kind=PushKind.RELEASE, norm=NORM))
    assert [command.grouped.norm for command in pending(node)] == [NORM]
