"""How the metadata group coordinates learning rate changes across mock data groups (S11 rate-by-step).

Each group first accepts a hold, which stops it at the step of the change, and then receives the new rate.
"""

from __future__ import annotations

import asyncio
import math

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.numerics.types import float32
from paramserver.server.catalogue import snapshots
from paramserver.server.catalogue.commands import ChangeRate, CommandEnvelope, RateAdvanced, decode, encode
from paramserver.server.catalogue.models import rates
from paramserver.server.catalogue.reconciler import ShardReply
from paramserver.server.catalogue.state import ModelRecord, RateChange, RateStage
from paramserver.server.shard.machine.commands import HoldShard, SetRate, Small
from paramserver.server.shard.machine.results import RejectReason
from tests.unit.server.catalogue.leader_helpers import World, rejection_of, run


class Groups:
    """Mock data groups, each at its own version, which can keep training while the leader contacts them."""

    def __init__(self, world: World, versions: dict[int, int], *, runs: int = 0) -> None:
        self.world = world
        self.versions = versions
        self.runs = runs
        """How many steps a group advances per hold request, until it has a hold."""
        self.holds: dict[int, tuple[int, int]] = {}
        self.rates: dict[int, SetRate] = {}
        self.two_hold = asyncio.Event()
        world.respond = self.respond

    def respond(self, group: int, command: Small) -> ShardReply | Refusal:
        if isinstance(command, HoldShard):
            if not command.check_only and group not in self.holds:
                self.versions[group] += self.runs
            now = self.versions[group]
            if not command.check_only:
                if command.step < now:
                    return ShardReply(False, RejectReason.PASSED, "too late", highest_version=now)
                self.holds[group] = (command.number, command.step)
                if len(self.holds) == 2:
                    self.two_hold.set()
            return ShardReply(True, highest_version=now)
        if isinstance(command, SetRate):
            assert self.holds.get(group) == (command.number, command.step)
            assert set(self.holds.values()) == {(command.number, command.step)}, "all groups must hold the same step"
            self.rates[group] = command
        return self.world.healthy_reply(group, command)


def test_every_group_holds_before_any_gets_the_new_rate() -> None:
    """A change at step 9 first places a hold in all three groups. They then get the same rate, and the change is
    marked as done.
    """

    async def scenario(world: World) -> None:
        model = await world.opened()
        groups = Groups(world, {1: 5, 2: 4, 3: 5})
        step = await world.leader.changes.set_learning_rate(world.caller(), model.model, 1, 0.1, 9)
        assert step == 9
        assert {group: (rate.step, rate.learning_rate) for group, rate in groups.rates.items()} == dict.fromkeys(
            (1, 2, 3), (9, float32(0.1))
        )
        done = world.machine.models[model.model]
        assert done.rates == (RateChange(1, 9, float32(0.1), RateStage.DONE),)
        assert done.rate_under_way is None

    run(scenario)


def test_change_moves_to_a_later_step_when_training_overtakes_it() -> None:
    """The groups advance past the first step that the leader tries. All of them get the rate at the same later step."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        groups = Groups(world, {1: 5, 2: 5, 3: 5}, runs=3)
        step = await world.leader.changes.set_learning_rate(world.caller(), model.model, 1, 0.1, None)
        assert step > 6
        assert {rate.step for rate in groups.rates.values()} == {step}
        assert set(groups.holds.values()) == {(1, step)}

    run(scenario)


def test_past_step_is_rejected_with_the_earliest_possible_step() -> None:
    """One group is already at step 7. A change at step 6 fails permanently and is not recorded."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        Groups(world, {1: 5, 2: 7, 3: 6})
        refusal = await rejection_of(world.leader.changes.set_learning_rate(world.caller(), model.model, 1, 0.1, 6))
        assert (refusal.code, refusal.field, refusal.version) == ("FAILED_PRECONDITION", "from_step", 7)
        assert not refusal.retryable
        assert "expected 7 (the earliest possible step)" in refusal.message
        assert world.machine.models[model.model].rates == ()

    run(scenario)


@pytest.mark.parametrize("value", [math.nan, -0.1, math.inf, 1e39])
def test_invalid_rate_is_rejected_before_it_is_logged(value: float) -> None:
    """An invalid learning rate is rejected with an error that names the field. The log index does not advance."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        before = world.index
        refusal = await rejection_of(world.leader.changes.set_learning_rate(world.caller(), model.model, 1, value, 9))
        assert (refusal.reason, refusal.field) == (Reason.INVALID, "learning_rate")
        assert world.index == before

    run(scenario)


def test_unknown_model_or_generation_is_rejected() -> None:
    """A rate change for an unknown model fails with NOT_FOUND. A change for the wrong generation fails with a
    non-retryable FAILED_PRECONDITION.
    """

    async def scenario(world: World) -> None:
        model = await world.opened()
        unknown = await rejection_of(world.leader.changes.set_learning_rate(world.caller(), 99, 1, 0.1, 9))
        assert unknown.reason is Reason.NOT_FOUND
        other = await rejection_of(world.leader.changes.set_learning_rate(world.caller(), model.model, 2, 0.1, 9))
        assert (other.code, other.field, other.retryable) == ("FAILED_PRECONDITION", "generation", False)

    run(scenario)


def test_new_leader_completes_an_interrupted_rate_change() -> None:
    """The leader changes while two groups hold and the third is unreachable. The client's retry completes the change
    at the original step.
    """

    async def scenario(world: World) -> None:
        model = await world.opened()
        groups = Groups(world, {1: 5, 2: 5, 3: 5})
        cut_off = {3}

        def respond(group: int, command: Small) -> ShardReply | Refusal:
            if group in cut_off and not getattr(command, "check_only", False):
                return Refusal(Reason.NOT_READY, "cut off")
            return groups.respond(group, command)

        world.respond = respond
        caller = world.caller()
        first = asyncio.create_task(world.leader.changes.set_learning_rate(caller, model.model, 1, 0.1, 8))
        await groups.two_hold.wait()
        assert not groups.rates
        world.leader.leading(2)
        assert (await rejection_of(first)).retryable
        groups.versions = dict.fromkeys((1, 2, 3), 8)  # The holds stop training at step 8.
        cut_off.clear()
        assert await world.leader.changes.set_learning_rate(caller, model.model, 1, 0.1, 8) == 8
        assert len(groups.rates) == 3

    run(scenario)


def test_concurrent_rate_changes_each_complete_or_fail() -> None:
    """Two changes are requested at once. At least one succeeds, and only successful requests take effect."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        groups = Groups(world, {1: 0, 2: 0, 3: 0})
        requests = [
            world.leader.changes.set_learning_rate(world.caller(), model.model, 1, 0.5 / number, 10 * number)
            for number in (1, 2)
        ]
        results = await asyncio.gather(*requests, return_exceptions=True)
        # A request may be rejected because the other is in progress.
        assert all(step in (10, 20) or isinstance(step, Refusal) for step in results)
        assert [rate.stage for rate in world.machine.models[model.model].rates] == [RateStage.DONE] * sum(
            isinstance(step, int) for step in results
        )
        succeeded = [step for step in results if isinstance(step, int)]
        assert succeeded
        assert all(error.reason is Reason.CONFLICT for error in results if isinstance(error, Refusal))
        expected = (succeeded[-1], {10: 0.5, 20: 0.25}[succeeded[-1]])
        assert [(rate.step, rate.learning_rate) for rate in groups.rates.values()] == [expected] * 3

    run(scenario)


# --- what commands do -----------------------------------------------------------------------------------------------


def apply_commands(world: World, *commands: RateAdvanced | ChangeRate, model: ModelRecord) -> list[bool]:
    """Apply the commands in order, and return whether each one was accepted."""
    results = []
    for command in commands:
        change = rates.change if isinstance(command, ChangeRate) else rates.advance
        model, result = change(model, command)  # type: ignore[arg-type]
        results.append(result.ok)
    return results


def test_rate_change_stages_only_advance() -> None:
    """A change moves from HOLDING to SETTLED to DONE. Overlapping changes and repeated, skipped or reversed stages
    are rejected.
    """

    def advanced(step: int, stage: RateStage, number: int = 1) -> RateAdvanced:
        return RateAdvanced(1, 1, number, step, stage)

    async def scenario(world: World) -> None:
        model = await world.opened()
        assert apply_commands(
            world,
            ChangeRate(1, 1, 0.5, 4),
            ChangeRate(1, 1, 0.5, 5),  # Another change is in progress.
            advanced(4, RateStage.HOLDING),  # The step must increase.
            advanced(6, RateStage.HOLDING),
            advanced(4, RateStage.SETTLED),  # The groups now hold step 6.
            advanced(6, RateStage.DONE),  # The change has not settled yet.
            advanced(6, RateStage.SETTLED),
            advanced(8, RateStage.HOLDING),  # A settled step is final.
            advanced(6, RateStage.DONE, 2),
            advanced(6, RateStage.DONE),
            advanced(6, RateStage.DONE),
            ChangeRate(1, 1, 0.25, 2),
            ChangeRate(1, 1, math.nan, 2),
            model=model,
        ) == [True, False, False, True, False, False, True, False, False, True, False, True, False]

    run(scenario)


@pytest.mark.parametrize("command", [ChangeRate(1, 2, float32(0.1), 7), RateAdvanced(1, 2, 3, 7, RateStage.SETTLED)])
def test_rate_commands_round_trip(command: ChangeRate | RateAdvanced) -> None:
    assert decode(encode(CommandEnvelope(command))) == CommandEnvelope(command)


def test_a_snapshot_holds_the_changes() -> None:
    """A learning rate change is scheduled for step 3. A snapshot of the catalogue contains it."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        Groups(world, {1: 0, 2: 0, 3: 0})
        await world.leader.changes.set_learning_rate(world.caller(), model.model, 1, 0.1, 3)
        contents = snapshots.read(world.machine.snapshot())
        assert contents.models[0].rates == world.machine.models[model.model].rates != ()

    run(scenario)
