"""Cuts of everything as group 0 takes them: all models at one moment, or none."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from paramserver.server.catalogue import cuts, pins
from paramserver.server.catalogue.commands import Envelope, PinModel, TakeCut, decode, encode
from paramserver.server.catalogue.leases import PIN_LIFE_MS, LeaseClock
from paramserver.server.catalogue.sessions import Answer
from paramserver.server.catalogue.state import Pin, PinStage
from paramserver.wire.errors import Reason, Refusal
from tests.unit.catalogue.test_catalogue_leader import World, refused, run
from tests.unit.catalogue.test_catalogue_pins import Groups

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


def test_a_cut_is_taken_again_if_a_group_did_not_stand_still() -> None:
    async def story(world: World) -> None:
        model = await world.opened()
        versions = {1: 5, 2: 6, 3: 5}
        nodes, groups = Nodes(versions), Groups(world, versions)
        reconciler = world.leader.require_leadership().reconciler
        taking: Any = cuts.Cuts(world.machine, nodes, reconciler, world.leader.commit)  # type: ignore[arg-type]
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


def test_all_models_are_pinned_or_none() -> None:
    async def story(world: World) -> None:
        one = await world.opened()
        two = replace(one, model=9, pin=Pin(4, 3, 8, PinStage.PLACED))
        both = TakeCut(7, (PinModel(one.model, 1, 5), PinModel(9, 1, 6)))
        answer = pins.cut({one.model: one, 9: two}, both)
        assert isinstance(answer, Answer)
        assert not answer.ok
        found = pins.cut({one.model: one, 9: two}, replace(both, session=8))
        assert isinstance(found, list)
        assert [(model.pin.number, model.pin.step) for model in found if model.pin] == [(1, 5), (5, 6)]

    run(story)


def test_a_cut_in_a_log_is_read() -> None:
    command = Envelope(TakeCut(7, (PinModel(1, 2, 10),)))
    assert decode(bytes.fromhex(STORED)) == command
    assert encode(command).hex() == STORED


def test_the_time_of_other_pins_begins_anew_when_one_ends() -> None:
    """Models of a cut are saved one after the other."""

    async def story(world: World) -> None:
        first = replace(await world.opened(), pin=Pin(1, 3, 7, PinStage.PLACED))
        second, clock = replace(first, model=9), LeaseClock(lease_ms=2 * PIN_LIFE_MS)
        clock.leading({}, 0)
        assert not clock.due({first.model: first, 9: second}, 0)
        assert not clock.due({9: second}, PIN_LIFE_MS - 1)
        assert not clock.due({9: second}, PIN_LIFE_MS + 1)
        assert clock.due({9: second}, 2 * PIN_LIFE_MS)

    run(story)
