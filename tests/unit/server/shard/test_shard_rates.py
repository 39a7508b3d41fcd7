"""Learning rate changes in one data group (S11 rate-by-step).

A hold stops the group at the step of a change until the new rate arrives.
"""

from __future__ import annotations

import math

import numpy as np
import pytest

from paramserver.numerics.optimizers import adam, momentum, sgd
from paramserver.numerics.types import float32
from paramserver.server.shard.machine import snapshots
from paramserver.server.shard.machine.commands import HoldShard, SetRate, decode, encode
from paramserver.server.shard.machine.copy_on_write import CopyOnWriteCost
from paramserver.server.shard.machine.errors import MalformedCommand
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Rejected, RejectReason, StatusResult, Updated
from paramserver.server.shard.machine.step_state import NO_STEPS, RATE_CHANGES_MAX, RateFrom, StepBarrier, StepState
from paramserver.v1 import paramserver_pb2 as pb
from tests.unit.server.shard.kit import (
    MODEL,
    Rank,
    as_entry,
    machine_with,
    model_spec,
    opening_commands,
    same_bits,
    started,
    update_command,
)

SPEC = model_spec()


def hold(step: int, number: int = 1, **more: object) -> HoldShard:
    return HoldShard(model=MODEL, generation=1, number=number, step=step, **more)  # type: ignore[arg-type]


def rate(step: int, value: float, number: int = 1) -> SetRate:
    return SetRate(model=MODEL, generation=1, number=number, step=step, learning_rate=float32(value))


def apply(machine: ShardMachine, command: object) -> object:
    return machine.apply(as_entry(command))  # type: ignore[arg-type]


def apply_for_status(machine: ShardMachine, command: object) -> StatusResult:
    answer = apply(machine, command)
    assert isinstance(answer, StatusResult)
    return answer


def apply_step(machine: ShardMachine, step: int) -> list[object]:
    return [apply(machine, update_command(SPEC, block, step)) for block in range(3)]


# --- what commands do -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", [hold(5), hold(5, 2, check_only=True), rate(5, 0.25)])
def test_hold_and_rate_commands_round_trip(command: HoldShard | SetRate) -> None:
    assert decode(encode(command)) == command


@pytest.mark.parametrize("value", [math.nan, math.inf, -1.0])
def test_invalid_learning_rate_fails_to_decode(value: float) -> None:
    command = SetRate(model=MODEL, generation=1, number=1, step=0, learning_rate=value)
    with pytest.raises(MalformedCommand, match="learning rate"):
        decode(encode(command))


def test_hold_blocks_its_step_until_the_rate_is_set() -> None:
    """With a hold on step 1, step 0 is applied and step 1 is rejected. Setting the rate lets step 1 proceed."""
    machine = machine_with(opening_commands(SPEC))
    assert apply_for_status(machine, hold(1)).changed
    assert all(isinstance(result, Updated) for result in apply_step(machine, 0))
    rejected = apply_step(machine, 1)
    assert all(
        isinstance(result, Rejected) and result.reason is RejectReason.RATE_CHANGE_PENDING for result in rejected
    )
    assert apply_for_status(machine, rate(1, 0.125)).changed
    assert all(isinstance(result, Updated) for result in apply_step(machine, 1))


@pytest.mark.parametrize("optimizer", [sgd(0.5), momentum(0.5), adam(0.5)])
def test_new_rate_takes_effect_at_its_step(optimizer: object) -> None:
    """A change for step 2 is logged before step 0. The results are bit-identical to passing the new rate explicitly
    from step 2 on.
    """
    spec = model_spec(optimizer=optimizer)  # type: ignore[arg-type]
    changing = machine_with(opening_commands(spec))
    plain = machine_with(opening_commands(spec))
    apply_for_status(changing, hold(2))
    apply_for_status(changing, rate(2, 0.125))
    for step in range(4):
        for block in range(3):
            own = {"learning_rate": float32(0.125)} if step >= 2 else {}
            apply(changing, update_command(spec, block, step))
            apply(plain, update_command(spec, block, step, **own))
            here, there = (machine.shards[MODEL].block_versions[block] for machine in (changing, plain))
            assert here.weights is not None
            assert there.weights is not None
            assert same_bits(here.weights, there.weights), step
            assert here.digests == there.digests


def test_hold_of_a_past_step_reports_the_earliest_possible_step() -> None:
    """One block has reached version 2, so a hold on step 1 is rejected with that version. A hold on step 2 succeeds
    and still lets other blocks finish step 1.
    """
    machine = machine_with(opening_commands(SPEC))
    apply_step(machine, 0)
    apply(machine, update_command(SPEC, 0, 1))  # The blocks are now at versions 1 and 2.
    late = apply_for_status(machine, hold(1))
    assert (late.ok, late.reason, late.highest_version) == (False, RejectReason.PASSED, 2)
    assert apply_for_status(machine, hold(2)).ok
    assert isinstance(apply(machine, update_command(SPEC, 1, 1)), Updated)
    assert isinstance(apply(machine, update_command(SPEC, 0, 2)), Rejected)


def test_hold_can_move_only_to_a_later_step() -> None:
    """A hold moves from step 3 to step 5. A delayed command for step 3, as from a former metadata leader, is
    rejected.
    """
    machine = machine_with(opening_commands(SPEC))
    assert apply_for_status(machine, hold(3)).changed
    assert apply_for_status(machine, hold(5)).changed
    lower = apply_for_status(machine, hold(3))
    assert (lower.ok, lower.reason, lower.highest_version) == (False, RejectReason.PASSED, 5)
    assert machine.shards[MODEL].info.steps.hold == StepBarrier(1, 5)
    repeated = apply_for_status(machine, hold(5))
    assert (repeated.ok, repeated.changed) == (True, False)


def test_rate_change_requires_a_matching_hold_and_applies_once() -> None:
    """A change without a hold at its step is rejected. After it succeeds, repeating the change or the hold has no
    effect.
    """
    machine = machine_with(opening_commands(SPEC))
    assert apply_for_status(machine, rate(1, 0.125)).reason is RejectReason.NUMBER
    apply_for_status(machine, hold(2))
    assert apply_for_status(machine, rate(1, 0.125)).reason is RejectReason.NUMBER
    assert apply_for_status(machine, rate(2, 0.125)).changed
    again = apply_for_status(machine, rate(2, 0.25))
    assert (again.ok, again.changed) == (True, False)
    assert machine.shards[MODEL].info.steps.rate_at(2) == 0.125
    late_hold = apply_for_status(machine, hold(2))
    assert (late_hold.ok, late_hold.changed) == (True, False)
    assert machine.shards[MODEL].info.steps.hold is None


def test_check_only_hold_reports_versions_without_effect() -> None:
    machine = machine_with(opening_commands(SPEC))
    apply(machine, update_command(SPEC, 0, 0))
    answer = apply_for_status(machine, hold(0, 0, check_only=True))
    assert (answer.ok, answer.changed, answer.lowest_version, answer.highest_version) == (True, False, 0, 1)
    assert machine.shards[MODEL].info.steps == NO_STEPS


def test_hold_for_another_generation_is_rejected() -> None:
    machine = machine_with(opening_commands(SPEC))
    other = HoldShard(model=MODEL, generation=2, number=1, step=1)
    assert apply_for_status(machine, other).reason is RejectReason.GENERATION


def test_rates_are_remembered_as_long_as_a_step_can_need_them() -> None:
    """Five rate changes arrive out of step order, two of them for step 20. Each step gets the rate in effect for it,
    and obsolete rates are dropped.
    """
    steps = NO_STEPS
    for number, step in enumerate((10, 20, 5, 20, 30), 1):
        steps = steps.with_rate(number, RateFrom(step, float(number)), 0)
    assert [steps.rate_at(step) for step in (4, 5, 9, 10, 19, 20, 29, 30, 99)] == [None, 3, 3, 1, 1, 4, 4, 5, 5]
    # Every block has reached step 20, so the earlier rates are dropped.
    assert steps.with_rate(6, RateFrom(40, 6.0), 20).rates == (
        RateFrom(20, 4.0),
        RateFrom(30, 5.0),
        RateFrom(40, 6.0),
    )


def test_pending_rate_changes_are_limited() -> None:
    machine = machine_with(opening_commands(SPEC))
    many = tuple(RateFrom(step, 0.5) for step in range(1, RATE_CHANGES_MAX + 2))
    machine.shards[MODEL].set_steps(StepState(None, 1, many))
    assert apply_for_status(machine, hold(0, 0, check_only=True)).reason is RejectReason.TOO_MANY


def test_snapshot_preserves_the_hold_and_the_rates() -> None:
    """A shard has a rate change at step 7 and a hold on step 9. A restored snapshot has both."""
    machine = machine_with(opening_commands(SPEC))
    apply_for_status(machine, hold(7))
    apply_for_status(machine, rate(7, 0.1))
    apply_for_status(machine, hold(9, 2))
    chunks = [memoryview(bytes(chunk)) for chunk in snapshots.dump(tuple(machine.shards.values()), CopyOnWriteCost())]
    restored = ShardMachine(1)
    restored.restore(iter(chunks))
    expected = StepState(StepBarrier(2, 9), 1, (RateFrom(7, float32(0.1)),))
    assert restored.shards[MODEL].info.steps == machine.shards[MODEL].info.steps == expected


def test_snapshot_formats_1_to_3_are_readable() -> None:
    """A current snapshot is converted to each older format. All restore the same shard metadata."""
    machine = machine_with(opening_commands(SPEC))
    raw = b"".join(bytes(chunk) for chunk in snapshots.dump(tuple(machine.shards.values()), CopyOnWriteCost()))
    # Format 3 lacks the two counts of the ranks' values.
    raw = raw[:-16].replace(snapshots.MAGIC_10, snapshots.MAGIC) + snapshots.MAGIC
    at = len(snapshots.MAGIC) + 4
    # Format 2 has no list of deleted models, and does not wrap the create message in a command.
    assert raw[at : at + 4] == bytes(4)
    length = int.from_bytes(raw[at + 4 : at + 8], "little")
    rest = raw[at + 8 + length :]
    bare = pb.ShardCommand.FromString(raw[at + 8 : at + 8 + length]).create.SerializeToString()
    second = raw[:at] + len(bare).to_bytes(4, "little") + bare + rest
    # Format 1 also lacks the step state, which follows the view and is empty here.
    behind = 4 + int.from_bytes(rest[:4], "little")
    assert rest[behind : behind + 4] == bytes(4)
    first = second[: -len(rest)] + rest[:behind] + rest[behind + 4 :]
    for old, magic in ((first, snapshots.MAGIC_1), (second, snapshots.MAGIC_2), (raw, snapshots.MAGIC)):
        restored = ShardMachine(1)
        restored.restore(iter([memoryview(old.replace(snapshots.MAGIC, magic))]))
        now, before = restored.shards[MODEL].info, machine.shards[MODEL].info
        assert (now.create, now.view, now.open_epoch, now.steps) == (
            before.create,
            before.view,
            before.open_epoch,
            NO_STEPS,
        )


# --- what its leader does -------------------------------------------------------------------------------------------


def test_leader_delays_pushes_during_a_hold_and_keeps_streams_open() -> None:
    """Pushes for the held step wait without being logged. They are applied once the new rate arrives."""
    node, spec = started()
    ranks = [Rank(node, spec, rank) for rank in range(2)]
    node.log.add(hold(1))
    node.apply()
    for step in range(2):
        for rank in ranks:
            rank.push(step, 0, 1, 2)
        node.settle()
    assert node.versions() == [1, 1, 1]
    assert all(rank.held for rank in ranks)
    assert not node.log.pending
    node.log.add(rate(1, 0.25))
    node.apply()
    node.settle()
    assert node.versions() == [2, 2, 2]
    assert all(rank.replies.refusal is None for rank in ranks)
    assert node.leader.counters["updates_held"] == 0


def test_sum_logged_after_a_hold_is_proposed_again() -> None:
    """A hold overtakes three proposed sums, so they are rejected. The leader proposes them again after the rate
    change, and no rank has to resend.
    """
    node, spec = started()
    ranks = [Rank(node, spec, rank) for rank in range(2)]
    for rank in ranks:
        rank.push(0, 0, 1, 2)
    node.log.add(hold(0))  # before the sums
    node.settle()
    assert node.versions() == [0, 0, 0]
    assert node.leader.counters["updates_held"] == 3
    node.log.add(rate(0, 0.25))
    node.apply()
    node.settle()
    assert node.versions() == [1, 1, 1]
    assert node.alarms == []
    assert [rank.replies.seen for rank in ranks] == [[(block, 1, "APPLIED") for block in range(3)]] * 2
    single = machine_with(opening_commands(spec))
    for block in range(3):
        apply(single, update_command(spec, block, 0, learning_rate=0.25))
        assert np.array_equal(node.weights(block), single.shards[MODEL].block_versions[block].weights)  # type: ignore[arg-type]


def test_new_leader_respects_an_existing_hold() -> None:
    """Step 0 is held, and the leader is reelected in a new term. The pushes of both ranks for that step wait."""
    node, spec = started()
    node.log.add(hold(0))
    node.apply()
    node.leader.deposed(1)
    node.lead(2)
    ranks = [Rank(node, spec, rank) for rank in range(2)]
    for rank in ranks:
        rank.push(0, 0)
    assert all(rank.held for rank in ranks)
