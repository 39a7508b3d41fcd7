"""The runtime on a full disk (W5 disk-reserve, Fault: a full disk).

Commands are rejected, while reads and elections continue. The node recovers automatically when space is freed.
"""

from dataclasses import replace

import pytest

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import Role, VoteRequest
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.interface import Committed, ReadIndex, Refused, ReplicaDeleted
from tests.unit.consensus.runtime.cluster import SEGMENT_BYTES, Cluster, Journal, Node
from tests.unit.consensus.runtime.members_helpers import delete
from tests.unit.consensus.runtime.snapshots_helpers import SMALL, agree

COMMAND = bytes(4000)


def fill_disks(cluster: Cluster, *nodes: Node) -> None:
    """Remove all free space from the nodes' disks, and propose commands until their writers report it."""
    for node in nodes:
        disk = cluster.disks[node.runtime.node]
        disk.faults.capacity_bytes = disk.used_bytes()
    for _ in range(4 * SEGMENT_BYTES // len(COMMAND)):
        if all(node.writer.full() for node in nodes):
            return
        cluster.propose(COMMAND)
        cluster.quiet()
    raise AssertionError("the disk did not become full")


def free_space(cluster: Cluster) -> None:
    for disk in cluster.disks.values():
        disk.faults.capacity_bytes = 1 << 40


def test_full_disk_rejects_commands_but_serves_reads() -> None:
    """With all disks full, a proposal is rejected without being appended. The leader stays and confirms a read."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.commit(b"before")
    fill_disks(cluster, *cluster.nodes.values())
    term = leader.handle.status().core.term  # type: ignore[union-attr]
    last = leader.handle.status().core.last_index  # type: ignore[union-attr]
    outcomes = cluster.propose(COMMAND, leader)
    assert outcomes == [Refused(leader.handle.replica, term, full=True, reason="the disk is full")]
    assert leader.handle.status().core.last_index == last  # type: ignore[union-attr]
    cluster.run(2000)
    assert cluster.leader() is leader, "a full disk must not be treated as a stalled disk"
    reads: list[object] = []
    leader.handle.read_index(reads.append)
    cluster.run(100)
    assert isinstance(reads[0], ReadIndex)


def test_leaders_are_elected_on_full_disks() -> None:
    """Three elections in a row succeed on full disks, because votes and no-ops use the reserved space."""
    cluster = Cluster()
    leader = cluster.leader()
    fill_disks(cluster, *cluster.nodes.values())
    cluster.run(200)
    before = {node.runtime.node: len(node.machine.commands) for node in cluster.nodes.values()}
    for _ in range(3):
        number = leader.runtime.node
        for other in set(cluster.members) - {number}:
            cluster.network.cut(number, other)
        cluster.run(1500)
        cluster.network.heal()
        cluster.run(500)
        assert cluster.leader() is not leader
        leader = cluster.leader()
        assert isinstance(cluster.propose(COMMAND, leader)[0], Refused)
    assert {node.runtime.node: len(node.machine.commands) for node in cluster.nodes.values()} == before


def test_commands_commit_again_when_space_is_freed() -> None:
    """Every disk fills up and then regains space. A new proposal commits, and all nodes have the same commands."""
    cluster = Cluster()
    leader = cluster.leader()
    fill_disks(cluster, *cluster.nodes.values())
    free_space(cluster)
    cluster.run(100)
    outcomes = cluster.propose(b"after", leader)
    cluster.run(300)
    assert isinstance(outcomes[0], Committed)
    assert len({tuple(node.machine.commands) for node in cluster.nodes.values()}) == 1


def test_full_follower_does_not_block_commits() -> None:
    """The group commits 30 commands that one full follower drops. That follower catches up when space is freed."""
    cluster = Cluster()
    leader = cluster.leader()
    follower = cluster.followers()[0]
    fill_disks(cluster, follower)
    for _ in range(30):
        outcomes = cluster.propose(COMMAND, leader)
        cluster.run(20)
        assert isinstance(outcomes[0], Committed)
    assert follower.runtime.dropped["disk_full"]
    assert follower.handle.status().core.role is Role.FOLLOWER  # type: ignore[union-attr]
    free_space(cluster)
    cluster.run(1500)
    assert follower.machine.commands == leader.machine.commands


def test_full_leader_rejects_commands_and_replicas_stay_consistent() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    fill_disks(cluster, leader)
    assert isinstance(cluster.propose(COMMAND, leader)[0], Refused)
    cluster.run(300)
    assert len({tuple(node.machine.commands) for node in cluster.nodes.values()}) == 1


def test_commands_applied_before_disk_filled_survive_power_failure() -> None:
    """All disks fill up, and then all nodes lose power. After the restart, they have the same commands as before."""
    cluster = Cluster()
    cluster.commit(b"before")
    fill_disks(cluster, *cluster.nodes.values())
    cluster.run(200)
    held = [tuple(node.machine.commands) for node in cluster.nodes.values()]
    for node in list(cluster.nodes):
        cluster.crash(node)
    free_space(cluster)
    for node in cluster.members:
        cluster.restart(node)
    cluster.leader()
    cluster.run(300)
    assert {tuple(node.machine.commands) for node in cluster.nodes.values()} == set(held)


@pytest.mark.parametrize("restart", [False, True])
def test_urgent_commands_commit_on_full_disks_but_leave_room_for_votes(restart: bool) -> None:
    """After a restart, the log has nothing but its reserve file."""
    cluster = Cluster()
    fill_disks(cluster, *cluster.nodes.values())
    cluster.run(200)
    cluster.wal_options = {"open_copy_bytes_max": 0}
    for node in cluster.members if restart else ():
        cluster.kill(node)
        cluster.restart(node)
    leader, outcomes = cluster.leader(), []
    assert cluster.propose(b"small", leader)[0].full
    for _ in range(40):
        leader.handle.propose(b"delete", crc32c(b"delete"), outcomes.append, urgent=True)
        cluster.run(20)
    assert isinstance(outcomes[0], Committed)
    assert outcomes[-1].full
    cluster.kill(leader.runtime.node)
    assert b"delete" in cluster.leader().machine.commands


class Lengths(Journal):
    """Keeps only the length of each command, so that a snapshot needs far less space than the log."""

    def apply(self, entry):
        self.commands.append(b"%d" % len(entry.payload))


def with_a_waiting_entry(protocol: str) -> tuple[Cluster, Node]:
    """Return a follower that has accepted an entry for which it has no segment. A small snapshot still fits."""
    cluster = Cluster(options=replace(SMALL, protocol=protocol), machine=Lengths)
    cluster.commit(b"first")
    follower = cluster.followers()[0]
    disk = cluster.disks[follower.runtime.node]
    disk.faults.capacity_bytes = disk.used_bytes() + SEGMENT_BYTES // 2
    cluster.commit(bytes(4 * SEGMENT_BYTES))
    assert follower.writer.write_rejected
    return cluster, follower


@pytest.mark.parametrize("protocol", ["raft", "paxos"])
def test_a_received_snapshot_replaces_entries_that_wait_for_space(protocol: str) -> None:
    cluster, follower = with_a_waiting_entry(protocol)
    cluster.until(lambda: cluster.commit(COMMAND) or follower.listener.of("restored"), ms=500)
    cluster.commit(b"after")
    cluster.until(lambda: agree(cluster))
    assert not follower.writer.full()
    cluster.crash(follower.runtime.node)
    cluster.restart(follower.runtime.node)
    cluster.until(lambda: agree(cluster))


def test_a_replica_is_deleted_although_its_entries_wait_for_space() -> None:
    cluster, follower = with_a_waiting_entry("raft")
    replica = follower.handle.replica
    outcomes = delete(follower, replica)
    cluster.quiet()
    assert outcomes == [ReplicaDeleted(1, replica)]
    cluster.crash(follower.runtime.node)
    assert cluster.restart(follower.runtime.node).runtime.deleted(1, replica)


def test_deleting_another_replica_keeps_the_entries_that_wait_for_space() -> None:
    cluster, follower = with_a_waiting_entry("raft")
    outcomes = delete(follower, 9)
    cluster.quiet()
    assert follower.handle.status().core.flushed_index < follower.handle.status().core.last_index
    free_space(cluster)
    cluster.until(lambda: agree(cluster))
    assert outcomes == [ReplicaDeleted(1, 9)]


@pytest.mark.parametrize("lacks", ["entries", "a snapshot"])
def test_a_full_proposer_leaves_the_group_to_a_replica_that_has_the_log(lacks: str) -> None:
    """It cannot store what it must fetch. While it kept its ballot, no acceptor would campaign."""
    cluster = Cluster(nodes=5, options=replace(SMALL if lacks == "a snapshot" else RuntimeOptions(), protocol="paxos"))
    leader, (*others, full) = cluster.leader(), cluster.followers()
    disk = cluster.disks[full.runtime.node]
    disk.faults.capacity_bytes = disk.used_bytes()
    for _ in range(4 * SEGMENT_BYTES // len(COMMAND)):
        cluster.commit(COMMAND)
    before = others[0].handle.status().core
    assert (before.first_index > full.handle.status().core.last_index) == (lacks == "a snapshot")
    send = cluster.network.send

    def lose_other_campaigns(sender, node, channel, envelopes):
        kept = [one for one in envelopes if sender == full.runtime.node or not isinstance(one.message, VoteRequest)]
        send(sender, node, channel, kept)

    cluster.network.send = lose_other_campaigns
    cluster.kill(leader.runtime.node)
    cluster.until(lambda: others[0].handle.status().core.term > before.term)
    del cluster.network.send
    limit_ms = 4 * cluster.options.raft.election_timeout_ms
    cluster.until(lambda: any(node.handle.ready_to_serve for node in others), ms=limit_ms)
