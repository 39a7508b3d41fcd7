"""Weights that are published in parts (P1 whole-versions).

The parts roll back together, and are retained as long as the combined version is available to readers.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.common.errors import Reason
from paramserver.server.catalogue.commands import RollBack
from paramserver.server.catalogue.machine import CatalogueMachine
from tests.unit.server.catalogue.leader_helpers import SECRET, World, rejection_of, run
from tests.unit.server.catalogue.logs import in_current_format
from tests.unit.server.catalogue.publishing_helpers import Publishing

STORED = Path(__file__).parents[3] / "compat" / "catalogue-parts.snapshot"


class PartPublishers:
    """Publishers for the two parts of model "p" (`parts`) and for the combined version (`whole`)."""

    def __init__(self, world: World) -> None:
        self.parts = [Publishing(world, 0, f"p@part{at}") for at in range(2)]
        self.whole = Publishing(world, 0)

    async def started(self, *versions: int) -> PartPublishers:
        for publisher in (*self.parts, self.whole):
            publisher.session = await publisher.world.leader.open_session(
                publisher.name.ljust(16).encode(), SECRET, publisher.name
            )
            await publisher.started()
        for version in versions:
            await self.publish(version)
        return self

    async def publish(self, version: int) -> None:
        for part in self.parts:
            await part.publish(version)
        await self.whole.publish(version, parts=2)

    def versions(self) -> list[list[tuple[int, int]]]:
        return [publisher.versions() for publisher in (self.whole, *self.parts)]


def test_first_rollback_call_rolls_back_all_parts() -> None:
    """One part's rollback resets all parts and revokes the other publishers' leases. The other part's matching call
    changes nothing.
    """

    async def scenario(world: World) -> None:
        publishers = await PartPublishers(world).started(1, 2)
        first, second = publishers.parts
        await first.publish(3)
        await second.roll_back(1)
        assert publishers.versions() == [[(2, 1)], [(2, 1)], [(2, 1)]]
        assert (await rejection_of(first.publish(4))).reason is Reason.STALE_LEASE
        assert (await rejection_of(publishers.whole.publish(4))).reason is Reason.STALE_LEASE
        await second.publish(2)
        await first.started()
        assert (await first.roll_back(1)).rollbacks == 1, "this call only acknowledges the rollback"
        assert publishers.versions() == [[(2, 1)], [(2, 1)], [(2, 1), (2, 2)]]
        assert (await second.roll_back(1)).rollbacks == 2
        assert publishers.versions() == [[(2, 1)], [(2, 1)], [(3, 1)]]

    run(scenario)


def test_rollback_to_newest_version_blocks_an_upload_in_progress() -> None:
    """One part has staged version 2 when the other rolls back to version 1. The staged version can no longer be
    published.
    """

    async def scenario(world: World) -> None:
        publishers = await PartPublishers(world).started(1)
        first, second = publishers.parts
        weights = await first.staged(2)
        await second.roll_back(1)
        assert (await rejection_of(first.publish(2, weights=weights))).reason is Reason.STALE_LEASE
        assert publishers.versions() == [[(1, 1)]] * 3

    run(scenario)


def test_combined_version_requires_and_retains_all_its_parts() -> None:
    """A version with a missing part is rejected. A part that runs ahead retains the versions that readers can still
    get.
    """

    async def scenario(world: World) -> None:
        publishers = await PartPublishers(world).started(1, 2)
        await publishers.parts[0].publish(3)
        assert (
            "part 1 of 'p' does not have version 3"
            in (await rejection_of(publishers.whole.publish(3, parts=2))).message
        )
        for version in range(4, 9):
            await publishers.parts[0].publish(version)
        assert publishers.parts[0].versions() == [(1, 1), (1, 2), (1, 7), (1, 8)], "versions 1 and 2 must stay readable"

    run(scenario)


def test_an_old_log_entry_rolls_back_only_its_own_part(monkeypatch) -> None:
    """The entry lacks `together`, and one of two parts rolls back to version 1. The other part and the combined
    model keep both versions.
    """

    async def scenario(world: World) -> None:
        publishers = await PartPublishers(world).started(1, 2)
        commit = world.leader.commit_for
        monkeypatch.setattr(
            world.leader, "commit_for", lambda caller, one: commit(caller, replace(one, together=False))
        )
        await publishers.parts[1].roll_back(1)
        assert publishers.versions() == [[(1, 1), (1, 2)], [(1, 1), (1, 2)], [(2, 1)]]

    run(scenario)


def test_stored_snapshot_with_parts_round_trips() -> None:
    """The fixture holds a model and its two parts after a rollback to version 1. It is restored and rewritten byte
    for byte.
    """
    copy = CatalogueMachine((1, 2, 3))
    copy.restore(iter([memoryview(STORED.read_bytes())]))
    for name in ("p", "p@part0", "p@part1"):
        record = copy.named(name)
        assert record is not None
        assert (record.rollbacks, [published.version for published in record.published]) == (1, [1])
    assert b"".join(map(bytes, copy.snapshot())) == in_current_format(STORED)


async def discard(part: Publishing) -> None:
    command = RollBack(part.model.model, 1, part.lease_epoch, 2**64 - 1, discard=True)
    await part.world.leader.lifecycle.roll_back(part.caller(), command)


@pytest.mark.parametrize("visible", [(), (1,)])
def test_parts_that_readers_cannot_see_are_discarded(visible: tuple[int, ...]) -> None:
    """Both parts have version 2, but the combined version does not. Discarding removes them and revokes the other
    publisher's lease; version 2 can then be published again.
    """

    async def scenario(world: World) -> None:
        publishers = await PartPublishers(world).started(*visible)
        first, second = publishers.parts
        await first.publish(2)
        await second.publish(2)
        in_flight = await second.staged(3)
        await discard(first)
        assert publishers.versions() == [[(epoch, version) for version in visible] for epoch in (1, 2, 2)]
        assert (await rejection_of(second.publish(3, weights=in_flight))).reason is Reason.STALE_LEASE
        assert (await rejection_of(discard(second))).reason is Reason.STALE_LEASE
        assert (await second.started()).model.rollbacks == 0
        await publishers.publish(2)

    run(scenario)
