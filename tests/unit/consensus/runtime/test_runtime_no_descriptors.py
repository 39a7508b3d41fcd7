"""The runtime treats running out of file descriptors like a full disk."""

import pytest

from paramserver.consensus.runtime.interface import Committed, Refused
from paramserver.consensus.storage import patience
from tests.unit.consensus.runtime.cluster import SEGMENT_BYTES, Cluster

COMMAND = bytes(4000)
LONG = 1 << 30


def test_descriptor_exhaustion_rejects_commands_but_allows_elections(monkeypatch: pytest.MonkeyPatch) -> None:
    """While no node can open a file, commands are rejected but a new leader is elected. Commands commit again once
    descriptors are available.
    """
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
