"""Rebuilding a distrusted replica, whose state machine has diverged (D1 compared-digests).

The replica keeps voting and appending while it gets a new state. If it is unclear which replica has diverged, the
leader holds its snapshots instead of sending them.
"""

import pytest

from paramserver.consensus.core.interface import Role, SnapshotMeta, SnapshotOffer
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.interface import Committed, Outcome, Refused
from paramserver.consensus.runtime.snapshots.manager import SnapshotManager
from paramserver.consensus.runtime.snapshots.reasons import SnapshotReason
from paramserver.consensus.storage.snapshots import CHUNK_BYTES
from tests.unit.consensus.runtime.cluster import Cluster, Node
from tests.unit.consensus.runtime.snapshots_helpers import SMALL, behind, numbered
from tests.unit.consensus.runtime.transfer_helpers import NARROW, Wire

MANUAL_SNAPSHOTS = RuntimeOptions(snapshot_log_bytes_min=1 << 30)
"""Options under which snapshots are written only on request."""


def diverged_follower(cluster: Cluster) -> Node:
    """Corrupt the state machine of a follower, and return its node."""
    node = cluster.followers()[0]
    node.machine.commands[3] = b"something else"
    return node


def states_agree(cluster: Cluster) -> bool:
    return len({tuple(node.machine.commands) for node in cluster.nodes.values()}) == 1


def is_repaired(cluster: Cluster) -> bool:
    return states_agree(cluster) and not any(node.handle.distrusted for node in cluster.nodes.values())


@pytest.mark.parametrize("options", [MANUAL_SNAPSHOTS, SMALL], ids=["whole log", "compacted log"])
def test_distrusted_follower_is_rebuilt_from_leaders_snapshot(options: RuntimeOptions) -> None:
    """A follower stays distrusted while it is partitioned. It then restores the leader's state and resumes applying."""
    cluster = Cluster(options=options)
    for start in range(0, 60, 10):
        cluster.commit(*numbered(10, start))
    node = diverged_follower(cluster)
    applied = len(node.machine.commands)
    node.handle.distrust("spoilt by hand")
    cluster.network.cut(cluster.leader().runtime.node, node.runtime.node)
    cluster.quiet()
    for payload in numbered(10, 60):
        cluster.propose(payload)
    cluster.quiet()
    assert node.handle.status().distrusted == "spoilt by hand"
    assert len(node.machine.commands) == applied
    cluster.network.heal()
    cluster.until(lambda: is_repaired(cluster), ms=5000)
    assert node.machine.commands == numbered(70)
    assert node.listener.of("restored")
    cluster.commit(b"and on")
    assert node.machine.commands[-1] == b"and on"


@pytest.mark.parametrize("heard", [True, False], ids=["heard", "last word lost"])
def test_replica_can_be_rebuilt_repeatedly(heard: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three rebuilds in a row succeed, even if the final acknowledgement of each snapshot is lost."""
    if not heard:
        monkeypatch.setattr(SnapshotManager, "_say_held", lambda *_, installed: None)
    cluster = Cluster(options=MANUAL_SNAPSHOTS)
    cluster.commit(*numbered(20))
    for start in (20, 40, 60):
        node = diverged_follower(cluster)
        node.handle.distrust("spoilt by hand")
        cluster.until(lambda: is_repaired(cluster), ms=5000)
        cluster.commit(*numbered(20, start))
    assert states_agree(cluster)


def test_interrupted_rebuild_resumes_at_same_offset() -> None:
    """The connection closes after three chunks. The follower must request the rest, because its log is complete and
    the leader has no reason to retry (found by `test_simulation_diverging.py`).
    """
    cluster = Cluster(options=NARROW)
    for start in range(0, 200, 10):
        cluster.commit(*numbered(10, start, 30_000))
    node = diverged_follower(cluster)
    wire = Wire(cluster, node)
    wire.stop_at = 3 * CHUNK_BYTES
    node.handle.distrust("spoilt by hand")
    cluster.until(lambda: len(wire.chunks) == 3)
    cluster.run(100)
    cluster.network.leave(node.runtime.node)
    cluster.run(100)
    wire.stop_at = 1 << 60
    cluster.network.join(node.runtime.node, node.runtime)
    wire.chunks.clear()
    wire = Wire(cluster, node)
    cluster.network.connect(node.runtime.node)
    cluster.until(lambda: is_repaired(cluster), ms=3000)
    assert wire.offsets[0] == 3 * CHUNK_BYTES


def test_held_snapshot_is_not_sent_to_lagging_follower() -> None:
    """A copy of a disputed state would look like independent confirmation, so the follower waits until the hold
    ends.
    """
    cluster, leader, third = behind()
    leader.handle.hold_snapshots(held=True)
    cluster.restart(third)
    cluster.run(3000)
    assert len(cluster.nodes[third].machine.commands) < len(leader.machine.commands)
    leader.handle.hold_snapshots(held=False)
    cluster.until(lambda: states_agree(cluster), ms=5000)


def test_log_is_not_compacted_while_snapshots_are_held() -> None:
    """A lagging follower catches up from the log, so it computes an independent state that can break the tie (found
    by `test_simulation_diverging.py`).
    """
    cluster = Cluster(options=SMALL)
    cluster.commit(b"first")
    leader, third = cluster.leader(), cluster.followers()[-1].runtime.node
    cluster.kill(third)
    leader.handle.hold_snapshots(held=True)
    for start in range(0, 200, 10):
        cluster.commit(*numbered(10, start))
    assert leader.handle.status().snapshots_written > 0
    assert leader.handle.status().core.first_index == 1
    cluster.restart(third)
    cluster.until(lambda: states_agree(cluster), ms=5000)
    assert leader.handle.status().snapshots_sent == 0
    leader.handle.hold_snapshots(held=False)
    cluster.commit(*numbered(100, 200))
    assert leader.handle.status().core.first_index > 1


def test_held_snapshot_is_sent_to_distrusted_follower() -> None:
    """One of two replicas detects its own divergence. The leader rebuilds it although snapshots are held."""
    cluster = Cluster(nodes=2, options=MANUAL_SNAPSHOTS)
    cluster.commit(*numbered(20))
    node = diverged_follower(cluster)
    cluster.leader().handle.hold_snapshots(held=True)
    node.handle.distrust("spoilt by hand")
    cluster.until(lambda: is_repaired(cluster), ms=5000)


def test_distrusted_replica_still_acknowledges_and_votes() -> None:
    """With another replica down, the group commits an entry and elects a leader with the distrusted replica's help."""
    cluster = Cluster(options=MANUAL_SNAPSHOTS)
    cluster.commit(*numbered(20))
    node = diverged_follower(cluster)
    leader = cluster.leader()
    other = next(each for each in cluster.followers() if each is not node)
    cluster.kill(other.runtime.node)
    node.threads.held.add("files")
    node.handle.distrust("spoilt by hand")
    outcomes = cluster.propose(b"needs a majority", at=leader)
    cluster.run(100)
    assert isinstance(outcomes[0], Committed)
    cluster.restart(other.runtime.node)
    cluster.run(200)
    cluster.kill(leader.runtime.node)
    cluster.until(lambda: cluster.nodes[other.runtime.node].handle.ready_to_serve, ms=3000)
    assert node.handle.distrusted


def test_isolated_distrusted_replica_stays_follower() -> None:
    """A diverged follower is distrusted, and both of its peers are killed. Five seconds later, it is still a
    follower in the same term.
    """
    cluster = Cluster(options=MANUAL_SNAPSHOTS)
    cluster.commit(*numbered(20))
    node = diverged_follower(cluster)
    node.handle.distrust("spoilt by hand")
    term = node.handle.leader()[2]
    for member in [member for member in cluster.nodes if member != node.runtime.node]:
        cluster.kill(member)
    cluster.run(5000)
    status = node.handle.status().core
    assert status is not None
    assert (status.role, status.term) == (Role.FOLLOWER, term)


def test_distrusted_leader_transfers_leadership_and_is_rebuilt() -> None:
    """The leader rejects new proposals and reads, and completes its pending proposal. Its successor then rebuilds
    it.
    """
    cluster = Cluster(options=MANUAL_SNAPSHOTS)
    cluster.commit(*numbered(20))
    leader = cluster.leader()
    leader.machine.commands[3] = b"something else"
    waiting = cluster.propose(b"under way", at=leader)
    leader.handle.distrust("spoilt by hand")
    rejections: list[Outcome] = []
    leader.handle.propose(b"x", 0, rejections.append)
    assert isinstance(rejections[0], Refused)
    assert "rebuilt" in rejections[0].reason
    reads: list[object] = []
    leader.handle.read_index(reads.append)
    assert isinstance(reads[0], Refused)
    cluster.until(lambda: cluster.leader() is not leader, ms=1000)
    assert len(waiting) == 1
    cluster.until(lambda: is_repaired(cluster), ms=5000)
    assert b"something else" not in leader.machine.commands


def test_distrusted_leader_of_two_replicas_is_rebuilt() -> None:
    """The other replica needs the distrusted leader's vote. It still takes over and rebuilds the old leader."""
    cluster = Cluster(nodes=2, options=MANUAL_SNAPSHOTS)
    cluster.commit(*numbered(20))
    leader = cluster.leader()
    leader.machine.commands[3] = b"something else"
    leader.handle.distrust("spoilt by hand")
    cluster.until(lambda: is_repaired(cluster), ms=5000)
    assert cluster.leader() is not leader


@pytest.mark.parametrize("end", ["kill", "crash"])
def test_distrust_survives_restart_until_rebuild(end: str) -> None:
    """A restarted replica does not restore its own snapshot, which may hold the wrong state. The rebuild clears the
    flag durably.
    """
    cluster = Cluster(options=SMALL)
    for start in range(0, 60, 10):
        cluster.commit(*numbered(10, start))
    node = diverged_follower(cluster)
    name = node.runtime.node
    cluster.commit(*numbered(40, 60))
    assert node.handle.status().snapshots_written > 2
    node.handle.distrust("spoilt by hand")
    while node.threads.queues["files"]:
        node.threads.work()
    (cluster.kill if end == "kill" else cluster.crash)(name)
    again = cluster.restart(name)
    again.threads.work()
    again.threads.work()
    cluster.run(10)
    assert "spoilt by hand" in again.handle.distrusted
    assert again.machine.commands == []
    cluster.until(lambda: is_repaired(cluster), ms=5000)
    assert again.machine.commands == numbered(100)
    cluster.run(100)
    cluster.crash(name)
    third = cluster.restart(name)
    cluster.run(500)
    assert third.handle.distrusted == ""
    cluster.until(lambda: is_repaired(cluster), ms=5000)


def test_distrusted_replica_without_snapshot_replays_log_on_restart() -> None:
    """The complete log is still on disk, so a restart repairs the state without a snapshot from the leader."""
    cluster = Cluster(options=MANUAL_SNAPSHOTS)
    cluster.commit(*numbered(20))
    node = diverged_follower(cluster)
    name = node.runtime.node
    leader = cluster.leader().runtime.node
    cluster.network.cut(leader, name)
    node.handle.distrust("spoilt by hand")
    cluster.quiet()
    cluster.kill(name)
    cluster.network.heal()
    cluster.restart(name)
    cluster.until(lambda: is_repaired(cluster), ms=5000)
    assert cluster.nodes[leader].handle.status().snapshots_sent == 0


def test_catch_up_snapshot_also_clears_distrust() -> None:
    """A distrusted replica is behind the leader's compacted log. Installing the snapshot removes its marker file."""
    cluster, _, third = behind()
    started = cluster.restart(third)
    started.handle.distrust("spoilt by hand")
    cluster.until(lambda: is_repaired(cluster), ms=5000)
    assert cluster.disks[third].listdir("snapshots/group-1") != []
    assert "distrusted" not in cluster.disks[third].listdir("snapshots/group-1")


def test_leader_writes_new_snapshot_if_latest_is_too_old_for_rebuild() -> None:
    """The follower has applied beyond the leader's snapshot. The leader writes another, so the applied index never
    drops.
    """
    cluster = Cluster(options=MANUAL_SNAPSHOTS)
    cluster.commit(*numbered(10))
    leader = cluster.leader()
    leader.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.run(50)
    cluster.commit(*numbered(10, 10))
    node = diverged_follower(cluster)
    node.handle.distrust("spoilt by hand")
    cluster.until(lambda: is_repaired(cluster), ms=5000)
    assert leader.handle.status().snapshots_written == 2
    assert node.listener.of("restored") == [("restored", 21)]


# --- reports --------------------------------------------------------------------------------------------------------


def test_reports_pass_only_between_leader_and_followers() -> None:
    """Reports to and from the leader arrive. A report between followers and an oversized report are dropped."""
    cluster = Cluster(options=MANUAL_SNAPSHOTS)
    leader, (one, two) = cluster.leader(), cluster.followers()
    one.handle.report(leader.runtime.node, b"from one")
    leader.handle.report(two.runtime.node, b"to two")
    one.handle.report(two.runtime.node, b"nothing")
    one.handle.report(leader.runtime.node, bytes(5000))
    cluster.quiet()
    assert leader.listener.notes == [(one.runtime.node, b"from one")]
    assert two.listener.notes == [(leader.runtime.node, b"to two")]
    assert two.runtime.dropped["report_unexpected"] == 1
    assert one.runtime.dropped["note_too_long"] == 1


def test_distrusted_leader_sends_no_snapshot() -> None:
    """A lagging follower waits for a trusted leader. Otherwise, two of three replicas would hold the wrong state."""
    cluster, leader, third = behind()
    other = cluster.followers()[0]
    other.handle.storage(stalled=True)  # This keeps it from taking over.
    leader.machine.commands[3] = b"something else"
    leader.handle.distrust("spoilt by hand")
    lagging = cluster.restart(third)
    cluster.run(2000)
    assert leader.handle.status().snapshots_sent == 0
    assert lagging.machine.commands == []
    other.handle.storage(stalled=False)
    cluster.until(lambda: is_repaired(cluster), ms=10_000)
    assert b"something else" not in lagging.machine.commands


def test_snapshot_transfer_is_aborted_when_sender_is_distrusted() -> None:
    """The leader becomes distrusted during a transfer. The follower installs nothing until a trusted replica leads."""
    cluster, leader, third = behind()
    other = cluster.followers()[0]
    other.handle.storage(stalled=True)
    leader.threads.held.add("files")
    lagging = cluster.restart(third)
    cluster.until(lambda: leader.handle.status().snapshots_sent == 1)
    leader.handle.distrust("spoilt by hand")
    leader.threads.held.clear()
    cluster.run(1000)
    assert lagging.machine.commands == []
    other.handle.storage(stalled=False)
    cluster.until(lambda: is_repaired(cluster), ms=10_000)


def test_distrust_during_snapshot_write_frees_slot_once() -> None:
    """A replica becomes distrusted while its snapshot record is pending. Afterwards, the node has exactly one free
    slot for writing snapshots (W6 snapshot-order).
    """
    cluster = Cluster(options=MANUAL_SNAPSHOTS)
    cluster.commit(*numbered(20))
    node = cluster.followers()[0]
    node.writer.held = True
    node.handle.want_snapshot()
    cluster.run(20)
    assert node.writer.queue
    node.handle.distrust("spoilt by hand")
    node.writer.held = False
    cluster.run(50)
    assert node.handle.status().snapshots_written == 1
    assert node.runtime._services.writing._free == 1
    cluster.until(lambda: is_repaired(cluster), ms=5000)


def test_rebuild_retries_when_core_rejects_snapshot() -> None:
    """A snapshot from a deposed leader arrives, ahead of the local log. The replica discards it and is rebuilt from
    another.
    """
    cluster = Cluster(options=MANUAL_SNAPSHOTS)
    cluster.commit(*numbered(20))
    node = diverged_follower(cluster)
    node.handle.distrust("spoilt by hand")
    cluster.quiet()
    rebuilding, status = node.handle._snapshots.rebuild, node.handle.status().core
    assert rebuilding is not None
    assert status is not None
    meta = SnapshotMeta(status.last_index + 5, status.term, cluster.configuration, "of-a-leader-of-the-past")
    late = SnapshotOffer(sender=status.leader, to=node.handle.replica, term=status.term - 1, incarnation=1, meta=meta)
    with node.runtime.event_scope():
        rebuilding.arrived(late)
    assert not rebuilding.has_arrived
    cluster.until(lambda: is_repaired(cluster), ms=5000)
