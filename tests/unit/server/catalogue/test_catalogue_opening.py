"""Only a new cluster can be closed, and it serves no worker until it is opened (I7 closed-until-opened)."""

import asyncio
from pathlib import Path

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.runtime.interface import Refused
from paramserver.net.access import Access
from paramserver.server.catalogue.commands import OpenCluster, RegisterNode
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.state import NodeRecord
from tests.unit import skipping
from tests.unit.server.catalogue.leader_helpers import World
from tests.unit.server.catalogue.logs import after, in_current_format, snapshot_of

STORED = Path(__file__).parents[3] / "compat" / "catalogue-closed.snapshot"
FIRST, SECOND = (NodeRecord(node, f"h:{node}", bytes([node]) * 16) for node in (1, 2))


def test_only_the_first_registration_closes_a_cluster():
    assert after(RegisterNode(FIRST, closes=True), RegisterNode(SECOND)).closed
    assert not after(RegisterNode(FIRST), RegisterNode(SECOND, closes=True)).closed
    assert not after(RegisterNode(FIRST, closes=True), OpenCluster(), RegisterNode(FIRST, closes=True)).closed


def test_a_snapshot_keeps_a_cluster_closed():
    assert snapshot_of(after(RegisterNode(FIRST, closes=True))) == in_current_format(STORED)
    machine = CatalogueMachine((1,))
    machine.restore(iter([memoryview(STORED.read_bytes())]))
    assert machine.closed


def test_an_opened_cluster_writes_the_snapshot_of_one_that_was_never_closed():
    opened = after(RegisterNode(FIRST, closes=True), OpenCluster())
    assert snapshot_of(opened) == snapshot_of(after(RegisterNode(FIRST)))


def rejections(world):
    found = []
    for access in (Access.WORKER, Access.OPERATOR, Access.RESTORE):
        try:
            found.append(world.leader.opening.admit(access))
        except Refusal as refusal:
            found.append(refusal.reason)
    return found


def test_a_leader_serves_no_call_until_it_has_closed_the_cluster():
    """Only a peer has the flag, and the log rejects the leader's first commands."""

    async def main():
        world = World()
        world.leader.opening._starts_closed = lambda: True

        async def busy(_payload):
            return Refused(1, 1, busy=True)

        world.leader._propose = busy
        world.leader.leading(1)
        await asyncio.sleep(1)
        assert rejections(world) == [Reason.CLOSED, Reason.NOT_READY, Reason.NOT_READY]
        with pytest.raises(Refusal, match="not yet recorded"):
            await world.leader.opening.open()
        world.leader._propose = world.propose
        await asyncio.sleep(1)
        assert rejections(world) == [Reason.CLOSED, None, None]
        assert "the cluster is closed" in world.leader.troubles()[0]
        await world.leader.opening.open()
        assert (rejections(world), world.leader.troubles()) == ([None, None, Reason.CONFLICT], [])
        world.leader.deposed(2)

    skipping.run(main())
