"""Nodes that can open no file for a while: commands wait as on a full disk, votes go on, and it clears by itself."""

import pytest

from paramserver.consensus.runtime.interface import Committed, Refused
from paramserver.consensus.storage import patience
from tests.unit.consensus.runtime.cluster import SEGMENT_BYTES, Cluster

COMMAND = bytes(4000)
LONG = 1 << 30


def test_commands_are_refused_leaders_are_elected_and_it_clears(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(patience, "PAUSE_S", 0)
    cluster = Cluster()
    leader = cluster.leader()
    cluster.commit(b"before")
    for disk in cluster.disks.values():
        disk.faults.no_descriptor_call = disk.faults.descriptor_calls + 1
        disk.faults.no_descriptor_more = LONG
    for _ in range(4 * SEGMENT_BYTES // len(COMMAND)):
        if leader.writer.full():
            break
        cluster.propose(COMMAND)
        cluster.quiet()
    assert isinstance(cluster.propose(COMMAND, leader)[0], Refused)
    for other in set(cluster.members) - {leader.runtime.node}:
        cluster.network.cut(leader.runtime.node, other)
    cluster.run(1500)
    cluster.network.heal()
    cluster.run(500)
    assert cluster.leader() is not leader
    for disk in cluster.disks.values():
        disk.faults.no_descriptor_call = 0
    cluster.run(500)
    outcomes = cluster.propose(b"after", cluster.leader())
    cluster.run(300)
    assert isinstance(outcomes[0], Committed)
    assert len({tuple(node.machine.commands) for node in cluster.nodes.values()}) == 1
