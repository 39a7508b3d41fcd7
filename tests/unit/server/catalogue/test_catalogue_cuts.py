"""Cuts of everything as group 0 takes them: all models at one moment, or none."""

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
from paramserver.server.shard.commands import PinShard, Small
from tests.unit.server.catalogue.leader_helpers import World, refused, run
from tests.unit.server.catalogue.pins_helpers import Groups

STORED = "2001da020a0807120608011002180a"
"""A cut of session 7 as it stands in logs."""


class Nodes:
    """Leaders of data groups. `moved`: groups that get another one during the next cut."""

    def __init__(self, versions: dict[int, int]) -> None:
        self.versions, self.standing, self.moved = versions, dict[int, int](), set[int]()

    async def look(self, group: int) -> Any:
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


def test_a_cut_is_taken_again_if_a_group_did_not_stand_still() -> None:
    async def story(world: World) -> None:
        model = await world.opened()
        versions = {1: 5, 2: 6, 3: 5}
        nodes, groups = Nodes(versions), Groups(world, versions)
        taking = cuts_of(world, nodes)
        nodes.moved.add(2)
        failed = await refused(taking.take(7))
        assert (failed.retryable, "group 2 had another leader" in failed.message) == (True, True)
        cut = await taking.take(7)
        assert not nodes.standing, "all go on"
        pin = cut.models[model.model].pin
        assert (pin.number, pin.step, cut.pinned) == (2, 6, {model.model})
        assert set(groups.pins.values()) == {(2, 6)}
        other = await refused(taking.take(8))
        assert "is being saved by another" in other.message

    run(story)


@pytest.mark.parametrize("trained", [False, True])
def test_groups_stand_still_only_for_pins_of_models_that_have_workers(trained: bool) -> None:
    """With a thousand models, placing all pins took longer than groups stand still, and no backup could be made."""

    async def story(world: World) -> None:
        model = await world.opened()
        if trained:
            await world.leader.claim_rank(world.caller(), model.model, 1, 0)
        versions = {1: 5, 2: 5, 3: 5}
        nodes, groups = Nodes(versions), Groups(world, versions)

        def answer(group: int, command: Small) -> ShardReply | Refusal:
            if isinstance(command, PinShard) and nodes.standing and not trained:
                return Refusal(Reason.NOT_READY, "a thousand others come first")
            assert bool(nodes.standing) == trained
            return groups.answer(group, command)

        world.answer = answer
        await cuts_of(world, nodes).take(7)
        assert groups.pins == dict.fromkeys(versions, (1, 5))

    run(story)


def test_a_cut_is_taken_again_if_a_model_went_on_before_its_pin_was_placed() -> None:
    async def story(world: World) -> None:
        model = await world.opened()
        versions = {1: 5, 2: 5, 3: 5}
        taking, groups = cuts_of(world, Nodes(versions)), Groups(world, versions, runs=1)
        failed = await refused(taking.take(7))
        assert (failed.retryable, "advanced before its pin was set" in failed.message) == (True, True)
        groups.runs = 0
        assert (await taking.take(7)).models[model.model].pin.step == max(versions.values())

    run(story)


def test_pins_do_not_end_while_a_long_cut_is_taken() -> None:
    async def story(world: World) -> None:
        await world.opened()
        versions = {1: 5, 2: 5, 3: 5}
        groups = Groups(world, versions)
        world.leader.require_leadership().cuts = cuts_of(world, Nodes(versions))
        world.answer = lambda *_: Refusal(Reason.NOT_READY, "a thousand others come first")
        taking = asyncio.create_task(world.leader.cut(world.caller()))
        for _ in range(30):  # three leases
            await asyncio.sleep(0.1)
            world.now_ms += 100
        world.answer = groups.answer
        await taking
        assert groups.pins == dict.fromkeys(versions, (1, 5))

    run(story)


def test_all_models_are_pinned_or_none() -> None:
    async def story(world: World) -> None:
        one = await world.opened()
        two = replace(one, model=9, pin=PinRecord(4, 3, 8, PinStage.PLACED))
        both = TakeCut(7, (PinModel(one.model, 1, 5), PinModel(9, 1, 6)))
        answer = pins.cut({one.model: one, 9: two}, both)
        assert isinstance(answer, CommandResult)
        assert not answer.ok
        found = pins.cut({one.model: one, 9: two}, replace(both, session=8))
        assert isinstance(found, list)
        assert [(model.pin.number, model.pin.step) for model in found if model.pin] == [(1, 5), (5, 6)]

    run(story)


def test_a_cut_in_a_log_is_read() -> None:
    command = CommandEnvelope(TakeCut(7, (PinModel(1, 2, 10),)))
    assert decode(bytes.fromhex(STORED)) == command
    assert encode(command).hex() == STORED


def test_the_time_of_other_pins_begins_anew_when_one_ends() -> None:
    """Models of a cut are saved one after the other."""

    async def story(world: World) -> None:
        first = replace(await world.opened(), pin=PinRecord(1, 3, 7, PinStage.PLACED))
        second, clock = replace(first, model=9), LeaseClock(lease_ms=2 * PIN_LIFE_MS)
        clock.leading({}, 0)
        assert not clock.due({first.model: first, 9: second}, 0)
        assert not clock.due({9: second}, PIN_LIFE_MS - 1)
        assert not clock.due({9: second}, PIN_LIFE_MS + 1)
        assert clock.due({9: second}, 2 * PIN_LIFE_MS)

    run(story)
