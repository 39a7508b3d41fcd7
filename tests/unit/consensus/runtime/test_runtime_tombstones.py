"""Tombstones for several replicas of one group on the same node.

A tombstone records that a replica was deleted. It must never let another replica of the group vote twice.
"""

from paramserver.consensus.core.interface import HardState
from paramserver.consensus.runtime.interface import Refused, ReplicaCreated, ReplicaDeleted
from paramserver.consensus.runtime.threads.flush_queue import DeferredSync
from paramserver.consensus.storage.interface import Creation, GroupAppend
from paramserver.consensus.storage.wal.records import Kind, find_headers
from paramserver.consensus.storage.wal.segments import segment_numbers, segment_path
from tests.unit.consensus.runtime.cluster import Cluster
from tests.unit.consensus.runtime.corruption_helpers import corrupt_record, stop
from tests.unit.consensus.runtime.members_helpers import LATER, delete, learner_of, with_a_learner


def test_deleting_other_replica_does_not_revive_one_with_lost_vote() -> None:
    """A replica with a corrupt vote stays stopped after another replica ID is deleted on its node. Otherwise, it
    could form a majority that lacks an acknowledged entry.
    """
    cluster = Cluster()
    cluster.commit(b"zero")
    leader = cluster.leader()
    number, other = (node.runtime.node for node in cluster.followers())
    cluster.kill(other)
    cluster.commit(b"acknowledged")  # Only the leader and node `number` store this entry.
    stop(cluster, number)
    corrupt_record(cluster, number, Kind.HARD_STATE, last=True)
    node = cluster.restart(number)
    assert node.handle.core is None
    outcomes = delete(node, LATER)
    cluster.quiet()
    assert outcomes == [ReplicaDeleted(1, LATER)]
    assert node.runtime.groups[1].replica == number
    stop(cluster, number)
    cluster.kill(leader.runtime.node)
    cluster.restart(other)
    node = cluster.restart(number)
    cluster.run(3000)
    assert node.handle.core is None
    assert "paramserver node replace" in node.handle.problem
    assert [node for node in cluster.nodes.values() if node.handle is not None and node.handle.ready_to_serve] == []


def test_corrupt_vote_is_detected_before_other_replicas_tombstone() -> None:
    """A replica's vote records are corrupt, and a tombstone for another ID follows them. The replica does not start."""
    cluster = Cluster()
    cluster.commit(b"one", b"two")
    victim = cluster.followers()[0]
    number = victim.runtime.node
    delete(victim, LATER)
    cluster.quiet()
    stop(cluster, number)
    disk = cluster.disks[number]
    corrupted = 0
    for segment in segment_numbers(disk, "wal"):
        path = segment_path("wal", segment)
        for header in find_headers(disk.read(path), 0, segment):
            if header.kind is Kind.HARD_STATE:
                disk.flip_bit(path, header.payload_offset)
                corrupted += 1
    assert corrupted
    assert cluster.restart(number).handle.core is None


def test_replica_with_corrupt_creation_record_must_be_deleted_first() -> None:
    """The log has a corrupt creation record and another replica's tombstone. Creating the replica again is rejected,
    but it can be deleted and replaced under a new ID (seed 552191).
    """
    cluster, joined = with_a_learner()
    delete(joined, LATER + 7)
    cluster.quiet()
    cluster.commit(b"three")
    stop(cluster, 4)
    corrupt_record(cluster, 4, Kind.CREATE)
    joined = cluster.restart(4)
    again = cluster.create(4, LATER, learner_of(1, 2, 3))
    cluster.quiet()
    assert [type(outcome) for outcome in again] == [Refused]
    deletion = delete(joined, LATER)
    cluster.quiet()
    assert deletion == [ReplicaDeleted(1, LATER)]
    created = cluster.create(4, LATER + 1, learner_of(1, 2, 3, replica=LATER + 1))
    cluster.quiet()
    assert created == [ReplicaCreated(1, LATER + 1)]


def test_other_replica_can_be_deleted_during_creation_or_deletion() -> None:
    """Deleting other IDs succeeds while the node's own replica is being created or deleted. All tombstones survive a
    crash.
    """
    cluster = Cluster()
    joined = cluster.join(4)
    joined.writer.held = True
    created = cluster.create(4, LATER, learner_of(1, 2, 3))
    other, own = delete(joined, LATER + 1), delete(joined, LATER)
    assert isinstance(own[0], Refused)
    assert own[0].busy
    joined.writer.held = False
    cluster.quiet()
    assert (created, other) == ([ReplicaCreated(1, LATER)], [ReplicaDeleted(1, LATER + 1)])
    joined.threads.held.add("apply")
    own, other = delete(joined, LATER), delete(joined, LATER + 2)
    cluster.run(20)
    assert (own, other) == ([], [ReplicaDeleted(1, LATER + 2)])
    joined.threads.held.clear()
    cluster.run(20)
    assert own == [ReplicaDeleted(1, LATER)]
    cluster.crash(4)
    joined = cluster.restart(4)
    assert joined.runtime.creations == {}
    assert all(joined.runtime.deleted(1, LATER + more) for more in range(3))


def test_new_replica_syncs_term_equal_to_its_predecessors() -> None:
    """A replica is replaced, and the new one writes the same term. That sync must not be deferred (W8 durability)."""
    deferred = DeferredSync()
    term = GroupAppend(group=1, hard_state=HardState(5, 0, 0))
    assert not deferred.may_follow([term])
    assert deferred.may_follow([term])
    assert not deferred.may_follow([GroupAppend(group=1, tombstone=65_540)])
    assert not deferred.may_follow([GroupAppend(group=1, create=Creation(65_541, learner_of(1, replica=65_541)))])
    assert not deferred.may_follow([term])
