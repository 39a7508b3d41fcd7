"""How the metadata group places and ends pins (R4 pinned-step, I4 leases-end-by-command).

A pin keeps one version of a model until it has been saved.
"""

from __future__ import annotations

import asyncio

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.server.catalogue import snapshots
from paramserver.server.catalogue.backups import pins
from paramserver.server.catalogue.commands import CommandEnvelope, PinAdvanced, PinModel, ReleasePin, decode, encode
from paramserver.server.catalogue.ranks.leases import PIN_LIFE_MS
from paramserver.server.catalogue.reconciler import ShardReply
from paramserver.server.catalogue.state import ModelRecord, PinStage
from paramserver.server.shard.machine.commands import HoldShard, Small
from tests.unit.server.catalogue.leader_helpers import World, rejection_of, run
from tests.unit.server.catalogue.pins_helpers import Groups


def current_record(world: World, model: ModelRecord) -> ModelRecord:
    return world.machine.models[model.model]


def test_pin_returns_when_all_groups_have_pinned_the_same_step() -> None:
    """The groups keep advancing while the pin is placed. The leader finds a later step that all of them accept."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        groups = Groups(world, {1: 5, 2: 5, 3: 6}, runs=2)
        pin = await world.leader.changes.pin(world.caller(), model.model, 1, None)
        assert pin.step > 6
        assert set(groups.pins.values()) == {(1, pin.step)}
        assert pin.stage is PinStage.PLACED

    run(scenario)


def test_pin_succeeds_when_the_learning_rate_schedule_is_full() -> None:
    """The groups have 256 pending learning rate changes. Another change is rejected, but a pin succeeds."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        groups = Groups(world, {1: 5, 2: 5, 3: 5})

        def full(group: int, command: Small) -> ShardReply | Refusal:
            if isinstance(command, HoldShard):
                return ShardReply(False, "TOO_MANY", "256 changes lie ahead", highest_version=5)
            return groups.respond(group, command)

        world.respond = full
        assert (await world.leader.changes.pin(world.caller(), model.model, 1, None)).step == 5
        change = await rejection_of(world.leader.changes.set_learning_rate(world.caller(), model.model, 1, 0.1, 9))
        assert (change.reason, change.retryable) == (Reason.CONFLICT, False)
        assert "256 changes lie ahead" in change.message

    run(scenario)


def test_idle_model_is_pinned_at_its_current_step() -> None:
    async def scenario(world: World) -> None:
        model = await world.opened()
        Groups(world, {1: 5, 2: 5, 3: 5})
        assert (await world.leader.changes.pin(world.caller(), model.model, 1, None)).step == 5

    run(scenario)


def test_pins_are_limited_per_model_and_per_cluster() -> None:
    """A second pin of the same model is rejected, and so is a pin beyond the cluster's limit."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        Groups(world, {1: 5, 2: 5, 3: 5})
        await world.leader.changes.pin(world.caller(), model.model, 1, 7)
        second = await rejection_of(world.leader.changes.pin(world.caller(), model.model, 1, 8))
        assert (second.reason, second.retryable) == (Reason.CONFLICT, False)
        assert "version 7 of model 'm' is being saved" in second.message
        pinned = current_record(world, model)
        _, result = pins.place(await other(pinned), PinModel(9, 1, 3), 1, [pinned] * pins.PINS_MAX)
        assert "the cluster's limit" in result.message

    async def other(model: ModelRecord) -> ModelRecord:
        from dataclasses import replace

        return replace(model, model=9, pin=None)

    run(scenario)


def test_pin_rejects_past_step_and_unopened_or_unknown_model() -> None:
    """Each of the three requests fails with its own error. The error for a past step includes the current version."""

    async def scenario(world: World) -> None:
        unopened = await world.model()
        early = await rejection_of(world.leader.changes.pin(world.caller(), unopened.model, 1, None))
        assert "no initial values yet" in early.message
        model = await world.opened()
        Groups(world, {1: 5, 2: 5, 3: 5})
        past = await rejection_of(world.leader.changes.pin(world.caller(), model.model, 1, 4))
        assert (past.code, past.field, past.version) == ("FAILED_PRECONDITION", "step", 5)
        unknown = await rejection_of(world.leader.changes.pin(world.caller(), 99, 1, None))
        assert unknown.reason is Reason.NOT_FOUND

    run(scenario)


def test_a_released_pin_ends_in_every_group() -> None:
    """Releasing a pin unpins all three groups, and the next pin gets a new number."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        groups = Groups(world, {1: 5, 2: 5, 3: 5})
        pin = await world.leader.changes.pin(world.caller(), model.model, 1, None)
        for _ in range(2):  # Releasing is idempotent.
            await world.leader.changes.release_pin(world.caller(), model.model, 1, pin.number)
        while len(groups.ended) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert current_record(world, model).pinned is None
        assert (await world.leader.changes.pin(world.caller(), model.model, 1, None)).number == 2

    run(scenario)


def test_pin_expires_unless_its_lease_is_renewed() -> None:
    """A pin with a 1,000 ms lease survives while it is renewed every 900 ms. Without renewal, it ends in every
    group.
    """

    async def scenario(world: World) -> None:
        model = await world.opened()
        groups = Groups(world, {1: 5, 2: 5, 3: 5})
        caller = world.caller()
        pin = await world.leader.changes.pin(caller, model.model, 1, None)
        for _ in range(3):
            world.now_ms += 900
            world.leader.renew(caller, model.model, 0, 0, 0, pin.number)
            await world.leader.expire_due()
            assert current_record(world, model).pinned is not None
        world.now_ms += 1000
        await world.leader.expire_due()
        assert current_record(world, model).pinned is None
        with pytest.raises(Refusal) as late:
            world.leader.renew(caller, model.model, 0, 0, 0, pin.number)
        assert late.value.reason is Reason.STALE_LEASE
        while len(groups.ended) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0)

    run(scenario)


def test_pin_expires_at_its_maximum_lifetime_despite_renewals() -> None:
    """A pin that is renewed every 900 ms still ends after `PIN_LIFE_MS`."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        Groups(world, {1: 5, 2: 5, 3: 5})
        caller = world.caller()
        pin = await world.leader.changes.pin(caller, model.model, 1, None)
        await world.leader.expire_due()
        began_ms = world.now_ms
        while current_record(world, model).pinned is not None:
            assert world.now_ms - began_ms <= PIN_LIFE_MS
            world.now_ms += 900
            world.leader.renew(caller, model.model, 0, 0, 0, pin.number)
            await world.leader.expire_due()
        assert world.now_ms - began_ms >= PIN_LIFE_MS

    run(scenario)


def test_new_leader_restarts_the_pin_lease() -> None:
    """The leader changes 900 ms into a 1,000 ms lease. The pin expires 1,000 ms after that change."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        Groups(world, {1: 5, 2: 5, 3: 5})
        await world.leader.changes.pin(world.caller(), model.model, 1, None)
        world.now_ms += 900
        world.leader.leading(2)
        world.now_ms += 900
        await world.leader.expire_due()
        assert current_record(world, model).pinned is not None
        world.now_ms += 100
        await world.leader.expire_due()
        assert current_record(world, model).pinned is None

    run(scenario)


@pytest.mark.parametrize("command", [PinModel(1, 2, 7), PinAdvanced(1, 2, 3, 7, PinStage.PLACED), ReleasePin(1, 2, 3)])
def test_pin_commands_round_trip(command: PinModel | PinAdvanced | ReleasePin) -> None:
    assert decode(encode(CommandEnvelope(command))) == CommandEnvelope(command)


def test_a_snapshot_holds_the_pin() -> None:
    """A model at step 5 is pinned at step 7. A snapshot of the catalogue contains the same pin record."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        Groups(world, {1: 5, 2: 5, 3: 5})
        await world.leader.changes.pin(world.caller(), model.model, 1, 7)
        contents = snapshots.read(world.machine.snapshot())
        assert contents.models[0].pin == current_record(world, model).pin is not None

    run(scenario)
