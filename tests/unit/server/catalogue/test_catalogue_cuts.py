"""Backup cuts, in which the metadata group atomically pins all models at one point in time."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.server.catalogue.backups import cuts, pins
from paramserver.server.catalogue.commands import CommandEnvelope, PinModel, TakeCut, decode, encode
from paramserver.server.catalogue.ranks.leases import PIN_LIFE_MS, LeaseClock
from paramserver.server.catalogue.reconciler import ShardReply
from paramserver.server.catalogue.sessions import CommandResult
from paramserver.server.catalogue.state import PinRecord, PinStage
from paramserver.server.shard.machine.commands import PinShard, Small
from tests.unit.server.catalogue.leader_helpers import World, rejection_of, run
from tests.unit.server.catalogue.pins_helpers import Groups

STORED = "2001da020a0807120608011002180a"
"""The log encoding of a cut by session 7."""


class Nodes:
    """Mock leaders of data groups. `standing` holds the paused groups; those in `moved` change leader during the
    next cut.
    """

    def __init__(self, versions: dict[int, int]) -> None:
        self.versions, self.standing, self.moved = versions, dict[int, int](), set[int]()

    async def observe_group(self, group: int) -> Any:
        return SimpleNamespace(group=group, leader_node=1)

    async def pause(self, observed: Any, cut: int) -> dict[int, int]:
        self.standing[observed.group] = cut
        return {1: self.versions[observed.group]}

    async def resume(self, observed: Any, cut: int) -> None:
        assert self.standing.pop(observed.group) == cut
        if observed.group in self.moved:
            self.moved.clear()
            raise Refusal(Reason.CONFLICT, f"group {observed.group} had another leader")


def cuts_of(world: World, nodes: Any) -> Any:
    return cuts.Cuts(world.machine, nodes, world.leader.require_leadership().reconciler, world.leader.commit)


def test_cut_can_be_retried_after_a_group_changes_leader() -> None:
    """A leader change makes the first cut fail with a retryable error. The retry pins all groups at step 6, and
    another session's cut is then rejected.
    """

    async def scenario(world: World) -> None:
        model = await world.opened()
        versions = {1: 5, 2: 6, 3: 5}
        nodes, groups = Nodes(versions), Groups(world, versions)
        taking = cuts_of(world, nodes)
        nodes.moved.add(2)
        failed = await rejection_of(taking.take(7))
        assert (failed.retryable, "group 2 had another leader" in failed.message) == (True, True)
        cut = await taking.take(7)
        assert not nodes.standing, "every group must resume"
        pin = cut.models[model.model].pin
        assert (pin.number, pin.step, cut.pinned) == (2, 6, {model.model})
        assert set(groups.pins.values()) == {(2, 6)}
        other = await rejection_of(taking.take(8))
        assert "is being saved by another" in other.message

    run(scenario)


@pytest.mark.parametrize("trained", [False, True])
def test_groups_stay_paused_only_to_pin_models_with_workers(trained: bool) -> None:
    """A model without workers is pinned after the groups resume. Pinning 1,000 models would outlast the pause and
    make every backup fail.
    """

    async def scenario(world: World) -> None:
        model = await world.opened()
        if trained:
            await world.leader.claim_rank(world.caller(), model.model, 1, 0)
        versions = {1: 5, 2: 5, 3: 5}
        nodes, groups = Nodes(versions), Groups(world, versions)

        def respond(group: int, command: Small) -> ShardReply | Refusal:
            if isinstance(command, PinShard) and nodes.standing and not trained:
                return Refusal(Reason.NOT_READY, "a thousand others come first")
            assert bool(nodes.standing) == trained
            return groups.respond(group, command)

        world.respond = respond
        await cuts_of(world, nodes).take(7)
        assert groups.pins == dict.fromkeys(versions, (1, 5))

    run(scenario)


def test_cut_can_be_retried_if_model_advances_before_it_is_pinned() -> None:
    """The model advances past the cut's step, so the cut fails with a retryable error. The retry pins the new step."""

    async def scenario(world: World) -> None:
        model = await world.opened()
        versions = {1: 5, 2: 5, 3: 5}
        taking, groups = cuts_of(world, Nodes(versions)), Groups(world, versions, runs=1)
        failed = await rejection_of(taking.take(7))
        assert (failed.retryable, "advanced before its pin was set" in failed.message) == (True, True)
        groups.runs = 0
        assert (await taking.take(7)).models[model.model].pin.step == max(versions.values())

    run(scenario)


def test_pins_do_not_expire_during_a_slow_cut() -> None:
    """The data groups are unavailable for three lease periods. The cut still places its original pin."""

    async def scenario(world: World) -> None:
        await world.opened()
        versions = {1: 5, 2: 5, 3: 5}
        groups = Groups(world, versions)
        world.leader.require_leadership().cuts = cuts_of(world, Nodes(versions))
        world.respond = lambda *_: Refusal(Reason.NOT_READY, "a thousand others come first")
        taking = asyncio.create_task(world.leader.backups.cut(world.caller()))
        for _ in range(30):  # three leases
            await asyncio.sleep(0.1)
            world.now_ms += 100
        world.respond = groups.respond
        await taking
        assert groups.pins == dict.fromkeys(versions, (1, 5))

    run(scenario)


def test_all_models_are_pinned_or_none() -> None:
    """Session 8 has pinned one of two models. A cut of both fails for session 7 and succeeds for session 8."""

    async def scenario(world: World) -> None:
        first = await world.opened()
        second = replace(first, model=9, pin=PinRecord(4, 3, 8, PinStage.PLACED))
        both = TakeCut(7, (PinModel(first.model, 1, 5), PinModel(9, 1, 6)))
        result = pins.cut({first.model: first, 9: second}, both)
        assert isinstance(result, CommandResult)
        assert not result.ok
        pinned = pins.cut({first.model: first, 9: second}, replace(both, session=8))
        assert isinstance(pinned, list)
        assert [(model.pin.number, model.pin.step) for model in pinned if model.pin] == [(1, 5), (5, 6)]

    run(scenario)


def test_cut_command_keeps_its_log_encoding() -> None:
    command = CommandEnvelope(TakeCut(7, (PinModel(1, 2, 10),)))
    assert decode(bytes.fromhex(STORED)) == command
    assert encode(command).hex() == STORED


def test_pin_lifetime_restarts_when_another_pin_ends() -> None:
    """A backup saves its models one after another. When the first pin ends, the second gets a full lifetime again."""

    async def scenario(world: World) -> None:
        first = replace(await world.opened(), pin=PinRecord(1, 3, 7, PinStage.PLACED))
        second, clock = replace(first, model=9), LeaseClock(lease_ms=2 * PIN_LIFE_MS)
        clock.leading({}, 0)
        assert not clock.due({first.model: first, 9: second}, 0)
        assert not clock.due({9: second}, PIN_LIFE_MS - 1)
        assert not clock.due({9: second}, PIN_LIFE_MS + 1)
        assert clock.due({9: second}, 2 * PIN_LIFE_MS)

    run(scenario)
