"""Recovery from disk corruption, such as a flipped bit in the log or in a snapshot.

A replica that lost data is marked forgetful, and counts toward no quorum until its leader has resynchronized it
(W7 forgetful-replicas).
"""

import random

from paramserver.consensus.core.interface import Role
from paramserver.consensus.storage.accept_loss import accept_loss
from paramserver.consensus.storage.interface import Identity
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.wal.records import Kind
from tests.unit.consensus.runtime.cluster import CLUSTER, SEGMENT_BYTES, Cluster, Node
from tests.unit.consensus.runtime.corruption_helpers import corrupt_record, stop


def commands(count: int) -> list[bytes]:
    return [b"%04d" % number for number in range(count)]


def status(node: Node):  # type: ignore[no-untyped-def]
    core = node.handle.status().core
    assert core is not None
    return core


def a_stopped_follower(cluster: Cluster) -> int:
    cluster.commit(*commands(20))
    number = cluster.followers()[0].runtime.node
    stop(cluster, number)
    return number


def test_replica_with_corrupt_entry_does_not_count_until_resynchronized() -> None:
    """With one follower corrupted and the other down, no leader serves. When the other returns, the corrupted
    follower gets all entries back.
    """
    cluster = Cluster()
    number = a_stopped_follower(cluster)
    other = cluster.followers()[0].runtime.node
    cluster.kill(other)
    corrupt_record(cluster, number, Kind.ENTRY)
    cluster.run(1000)
    node = cluster.restart(number)
    assert status(node).forgetful
    cluster.run(1000)
    assert not any(each.handle.ready_to_serve for each in cluster.nodes.values()), "only one running voter is intact"
    assert status(node).role is Role.FOLLOWER
    cluster.restart(other)
    cluster.run(1500)
    assert not status(node).forgetful
    assert node.machine.commands == cluster.leader().machine.commands == commands(20)
    stop(cluster, number)
    assert not status(cluster.restart(number)).forgetful, "the cleared flag must survive a restart"


def test_forgetful_flag_survives_crashes_before_resynchronization() -> None:
    """Recovery removes the corrupt segment, so only the flag records the loss. It survives repeated power failures."""
    cluster = Cluster()
    number = a_stopped_follower(cluster)
    corrupt_record(cluster, number, Kind.ENTRY)
    for attempt in range(3):
        node = cluster.start(number)
        assert status(node).forgetful, attempt
        del cluster.nodes[number]
        cluster.disks[number].crash(random.Random(attempt))
    cluster.restart(number)
    cluster.run(1500)
    assert cluster.nodes[number].machine.commands == commands(20)


def test_replica_with_corrupt_vote_does_not_start() -> None:
    """The error recommends `paramserver node replace`, and the other two replicas keep committing."""
    cluster = Cluster()
    number = a_stopped_follower(cluster)
    corrupt_record(cluster, number, Kind.HARD_STATE, last=True)
    node = cluster.restart(number)
    assert node.handle.core is None
    assert "paramserver node replace" in node.handle.problem
    cluster.commit(b"more")
    assert cluster.leader().machine.commands[-1] == b"more"


def snapshot_everywhere(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        node.handle.want_snapshot()
    cluster.run(200)


def corrupt_snapshot(cluster: Cluster, number: int) -> None:
    disk = cluster.disks[number]
    directory = "snapshots/group-1"
    (name,) = disk.listdir(directory)
    disk.flip_bit(f"{directory}/{name}", 50)


def test_replica_with_corrupt_snapshot_is_resynchronized() -> None:
    """The follower starts as forgetful, gets its state from the leader, and is intact after another restart."""
    cluster = Cluster()
    cluster.commit(*commands(20))
    snapshot_everywhere(cluster)
    number = cluster.followers()[0].runtime.node
    stop(cluster, number)
    corrupt_snapshot(cluster, number)
    node = cluster.restart(number)
    cluster.quiet()
    assert status(node).forgetful
    cluster.run(2000)
    assert not status(node).forgetful
    assert node.machine.commands == commands(20)
    stop(cluster, number)
    node = cluster.restart(number)
    cluster.run(200)
    assert node.machine.commands == commands(20)
    assert not status(node).forgetful


def test_corrupt_snapshot_sets_durable_flag_before_replica_starts() -> None:
    """The core starts only once the forgetful flag is on disk, so the replica is still forgetful after a crash."""
    cluster = Cluster()
    cluster.commit(*commands(20))
    snapshot_everywhere(cluster)
    number = cluster.followers()[0].runtime.node
    stop(cluster, number)
    corrupt_snapshot(cluster, number)
    node = cluster.start(number)
    node.writer.held = True
    while node.threads.work():
        pass
    assert node.handle.core is None, "the core must not start before the flag is durable"
    node.writer.held = False
    node.writer.work()
    assert status(node).forgetful
    del cluster.nodes[number]
    cluster.disks[number].crash(random.Random(3))
    assert status(cluster.start(number)).forgetful


def a_forgetful_majority(cluster: Cluster) -> dict[int, int]:
    """Corrupt the last of 20 commands on two nodes and restart them. Return each one's last index by node ID."""
    cluster.commit(*commands(20))
    corrupted = [cluster.leader().runtime.node, cluster.followers()[0].runtime.node]
    for number in corrupted:
        stop(cluster, number)
        corrupt_record(cluster, number, Kind.ENTRY, last=True)
    for number in corrupted:
        cluster.restart(number)
    cluster.run(3000)
    assert all(status(cluster.nodes[number]).forgetful for number in corrupted)
    return {number: status(cluster.nodes[number]).last_index for number in corrupted}


def accept(cluster: Cluster, number: int, index: int) -> None:
    identity = Identity(cluster=CLUSTER, node=number, node_uuid=bytes([number]) * 16)
    options = WalOptions(segment_bytes=SEGMENT_BYTES, reserve_bytes=SEGMENT_BYTES)
    accept_loss(cluster.disks[number], ".", identity, Cluster.GROUP, index, options)


def test_forgetful_majority_stalls_until_operator_accepts_loss() -> None:
    """Two of three replicas are forgetful, so no leader serves. After `accept_loss` on one, the group recovers
    fully.
    """
    cluster = Cluster()
    last = a_forgetful_majority(cluster)
    assert not any(each.handle.ready_to_serve for each in cluster.nodes.values())
    number, other = last
    stop(cluster, number)
    accept(cluster, number, last[number])
    node = cluster.restart(number)
    assert not status(node).forgetful
    cluster.commit(b"more")
    cluster.until(lambda: not status(cluster.nodes[other]).forgetful)
    # The third replica was intact, so no command is lost.
    assert [each.machine.commands for each in cluster.nodes.values()] == [[*commands(20), b"more"]] * 3


def test_accepted_loss_is_permanent_if_intact_replica_is_down() -> None:
    """Both forgetful replicas accept the loss and continue. The intact replica drops the lost entry when it returns."""
    cluster = Cluster()
    third = cluster.followers()[1].runtime.node
    last = a_forgetful_majority(cluster)
    cluster.kill(third)
    for number, index in last.items():
        stop(cluster, number)
        accept(cluster, number, index)
        cluster.restart(number)
    cluster.commit(b"more")
    cluster.restart(third)
    cluster.run(1500)
    assert [each.machine.commands for each in cluster.nodes.values()] == [[*commands(19), b"more"]] * 3
