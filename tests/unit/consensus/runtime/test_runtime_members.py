"""Membership changes, and creating and deleting replicas in a running cluster (I1 replica-identity).

Each request gets exactly one outcome. A deleted replica leaves a permanent tombstone, so its ID is never reused.
"""

from typing import Any

import pytest

from paramserver.consensus.core.interface import Configuration, Heartbeat, MembershipChange, Role
from paramserver.consensus.runtime.disk import HUNG_MS
from paramserver.consensus.runtime.group.members import PAST_MAX, STRANGERS_MAX, ReplicaLocations
from paramserver.consensus.runtime.interface import (
    Committed,
    Outcome,
    ReadIndex,
    Refused,
    ReplicaCreated,
    ReplicaDeleted,
    Unknown,
)
from paramserver.consensus.storage.wal.records import Kind
from paramserver.consensus.transport.interface import Envelope
from tests.unit.consensus.runtime.cluster import Cluster, Journal, Listener
from tests.unit.consensus.runtime.corruption_helpers import corrupt_record, stop
from tests.unit.consensus.runtime.members_helpers import LATER, change, delete, home, learner_of, with_a_learner

# --- changes --------------------------------------------------------------------------------------------------------


def test_new_learner_catches_up_and_replaces_voter() -> None:
    """A learner replaces voter 3. When node 1 dies, the new voter forms a majority with node 2."""
    cluster, joined = with_a_learner()
    assert joined.machine.commands == [b"one", b"two"]
    outcomes = change(cluster, (1, 2, LATER))
    assert outcomes == []
    cluster.run(300)
    (outcome,) = outcomes
    assert isinstance(outcome, Committed)
    for node in cluster.nodes.values():
        assert node.handle.status().configuration.voters == (1, 2, LATER)
    removed = cluster.nodes[3].handle
    assert "no longer a member of group 1" in removed.problem
    cluster.kill(1)
    cluster.commit(b"three")
    assert joined.machine.commands == [b"one", b"two", b"three"]


def test_learner_serves_up_to_date_read() -> None:
    """A learner requests a read index after a third command commits. It receives the index and has applied all three
    commands.
    """
    cluster, joined = with_a_learner()
    cluster.commit(b"three")
    outcomes: list[Any] = []
    joined.handle.read_index(outcomes.append)
    cluster.run(300)
    (response,) = outcomes
    assert isinstance(response, ReadIndex)
    assert joined.machine.commands == [b"one", b"two", b"three"]


def test_on_configuration_reports_each_step_of_a_change() -> None:
    """Adding and promoting a learner reports each appended configuration, and the commit of each non-joint one."""
    cluster, joined = with_a_learner()
    change(cluster, (1, 2, 3, LATER))
    cluster.run(300)
    reported = [
        (shown.voters, shown.learners, bool(shown.outgoing), committed)
        for shown, committed in cluster.leader().configurations
    ]
    assert reported == [
        ((1, 2, 3), (), False, True),
        ((1, 2, 3), (LATER,), False, False),
        ((1, 2, 3), (LATER,), False, True),
        ((1, 2, 3, LATER), (), True, False),
        ((1, 2, 3, LATER), (), False, False),
        ((1, 2, 3, LATER), (), False, True),
    ]
    assert joined.configurations[-1] == cluster.leader().configurations[-1]


def test_repeated_membership_change_returns_same_outcome() -> None:
    """The same promotion is requested twice at once, and again after it commits. All three requests get the same
    Committed outcome.
    """
    cluster, _ = with_a_learner()
    first = change(cluster, (1, 2, 3, LATER))
    again = change(cluster, (1, 2, 3, LATER))
    cluster.run(300)
    later = change(cluster, (1, 2, 3, LATER))
    cluster.run(100)
    assert first == again == later
    assert isinstance(first[0], Committed)


def test_invalid_membership_change_is_rejected_with_reason() -> None:
    """A change is rejected at a follower, without voters, or with an unknown voter. Promoting a lagging learner is
    rejected as busy.
    """
    cluster, joined = with_a_learner()
    outcomes: list[Outcome] = []
    follower = cluster.followers()[0]
    follower.handle.propose_membership(MembershipChange((1, 2)), outcomes.append)
    assert isinstance(outcomes[0], Refused)
    assert outcomes[0].leader == cluster.leader().handle.replica
    (rejection,) = change(cluster, ())
    assert isinstance(rejection, Refused)
    assert "at least one voter" in rejection.reason
    assert not rejection.busy
    (rejection,) = change(cluster, (1, 2, 3, LATER + 9))
    assert isinstance(rejection, Refused)
    assert "learner" in rejection.reason
    cluster.kill(4)
    cluster.commit(b"x" * 2_000_000)
    (rejection,) = change(cluster, (1, 2, 3, LATER))
    assert isinstance(rejection, Refused)
    assert rejection.busy
    assert rejection.reason
    assert joined.machine.commands == [b"one", b"two"]


def test_leader_can_remove_itself() -> None:
    """The change returns Committed, and another node leads. The old leader rejects proposals and applies nothing
    more.
    """
    cluster = Cluster()
    cluster.commit(b"one")
    leader = cluster.leader()
    rest = tuple(node for node in cluster.members if node != leader.handle.replica)
    outcomes = change(cluster, rest)
    cluster.run(500)
    assert [type(outcome) for outcome in outcomes] == [Committed]
    assert cluster.leader() is not leader
    cluster.run(1000)
    assert "no longer a member of group 1" in leader.handle.problem
    assert cluster.propose(b"x", at=leader)[0].__class__ is Refused
    cluster.commit(b"two")
    assert leader.machine.commands == [b"one"]


def test_change_at_partitioned_leader_gets_one_unknown_outcome() -> None:
    """An isolated leader's change returns Unknown, and is rolled back when the partition heals."""
    cluster = Cluster()
    leader = cluster.leader()
    for node in cluster.members:
        if node != leader.runtime.node:
            cluster.network.cut(leader.runtime.node, node)
    outcomes: list[Outcome] = []
    leader.handle.propose_membership(MembershipChange((1, 2)), outcomes.append)
    cluster.run(2000)
    assert [type(outcome) for outcome in outcomes] == [Unknown]
    cluster.network.heal()
    cluster.run(2000)
    assert len(outcomes) == 1
    # The rollback is also reported through `on_configuration`.
    assert leader.handle.status().configuration.voters == (1, 2, 3)
    assert leader.configurations[-1][0].voters == (1, 2, 3)


def test_stop_completes_pending_change_as_unknown() -> None:
    cluster = Cluster()
    outcomes = change(cluster, (1, 2))
    cluster.leader().runtime.stop()
    assert [type(outcome) for outcome in outcomes] == [Unknown]


# --- creating and deleting replicas ---------------------------------------------------------------------------------


def test_replica_starts_only_once_its_creation_is_durable() -> None:
    """While the write is blocked, the replica does not exist and a duplicate request is rejected."""
    cluster = Cluster()
    joined = cluster.join(4)
    joined.writer.held = True
    created = cluster.create(4, LATER, learner_of(1, 2, 3))
    cluster.run(100)
    assert created == []
    assert 1 not in joined.runtime.groups
    twice = cluster.create(4, LATER, learner_of(1, 2, 3))
    assert isinstance(twice[0], Refused)
    joined.writer.held = False
    cluster.run(100)
    assert created == [ReplicaCreated(1, LATER)]
    assert joined.runtime.groups[1].replica == LATER


def test_created_replica_survives_crash() -> None:
    """The node of a newly created learner crashes and restarts. The learner keeps its replica ID and applies both
    old and new commands.
    """
    cluster, _ = with_a_learner()
    cluster.crash(4)
    again = cluster.restart(4)
    assert again.handle.replica == LATER
    assert again.runtime.creations == {}
    cluster.commit(b"three")
    assert again.machine.commands == [b"one", b"two", b"three"]


def test_recovered_replica_cannot_be_replaced_by_new_one() -> None:
    """Recovery finds a created replica. Creating another is rejected, and `add_group` starts the recovered one."""
    cluster, _ = with_a_learner()
    cluster.crash(4)
    cluster._add_group = lambda node: None  # type: ignore[method-assign]
    again = cluster.restart(4)
    creation = again.runtime.creations[1]
    assert creation.replica == LATER
    assert isinstance(cluster.create(4, LATER + 1, learner_of(1, 2, 3, replica=LATER + 1))[0], Refused)
    # The recovered ID takes precedence over the arguments.
    handle = again.runtime.add_group(
        group=1,
        replica=4,
        configuration=Configuration((4,)),
        nodes={4: 4},
        machine=Journal(),
        listener=Listener(),
    )
    assert handle.replica == LATER


@pytest.mark.parametrize(
    ("replica", "configuration", "expected_text"),
    [
        (LATER, Configuration((1, 2, LATER)), "no node is known"),
        (LATER, Configuration((1, 2, LATER), homes=(home(LATER, 4),)), "cannot start as a voter"),
        (LATER, learner_of(1, 2, 3, node=3), "belongs on node 3"),
        (LATER, Configuration(()), "no voters"),
        (LATER, Configuration((1, 2), (LATER, LATER + 1), homes=(home(LATER, 4),)), "no node is known"),
    ],
)
def test_creation_with_invalid_configuration_is_rejected(
    replica: int, configuration: Configuration, expected_text: str
) -> None:
    cluster = Cluster()
    cluster.join(4)
    (rejection,) = cluster.create(4, replica, configuration)
    assert isinstance(rejection, Refused)
    assert expected_text in rejection.reason


def test_node_rejects_second_replica_of_same_group() -> None:
    """Node 1 already hosts a replica of group 1. A request to create a learner of that group there is rejected with
    the reason.
    """
    cluster = Cluster()
    listener = Listener()
    outcomes: list[Any] = []
    cluster.nodes[1].runtime.create_replica(
        group=1,
        replica=LATER,
        configuration=learner_of(1, 2, 3, node=1),
        machine=Journal(),
        listener=listener,
        done=outcomes.append,
    )
    assert "already has a replica" in outcomes[0].reason


def test_deletion_removes_snapshots_and_leaves_tombstone() -> None:
    """Deletion is idempotent and removes the replica's snapshot files. Its ID cannot be reused, even after a crash."""
    cluster, joined = with_a_learner()
    joined.handle.want_snapshot()
    cluster.run(100)
    assert [name for name in joined.snapshots._filesystem.listdir("snapshots/group-1") if "snapshot" in name]
    change(cluster, (1, 2, 3))
    cluster.run(200)
    outcomes = delete(joined, LATER)
    again_outcomes = delete(joined, LATER)
    assert outcomes == again_outcomes == []
    cluster.run(100)
    assert outcomes == again_outcomes == [ReplicaDeleted(1, LATER)]
    assert joined.snapshots._filesystem.listdir("snapshots/group-1") == []
    assert 1 not in joined.runtime.groups
    assert delete(joined, LATER) == [ReplicaDeleted(1, LATER)]
    assert isinstance(cluster.create(4, LATER, learner_of(1, 2, 3))[0], Refused)
    cluster.crash(4)
    again = cluster.restart(4)
    assert again.runtime.deleted(1, LATER)
    assert again.runtime.creations == {}
    (rejection,) = cluster.create(4, LATER, learner_of(1, 2, 3))
    assert isinstance(rejection, Refused)
    assert "cannot be reused" in rejection.reason
    with pytest.raises(ValueError, match="cannot be reused"):
        again.runtime.add_group(
            group=1,
            replica=LATER,
            configuration=learner_of(1, 2, 3),
            nodes={},
            machine=Journal(),
            listener=Listener(),
        )


def test_node_of_deleted_bootstrap_replica_rejoins_with_new_id() -> None:
    """An original voter is removed and deleted. A new replica on the same node catches up and is promoted."""
    cluster = Cluster()
    cluster.commit(b"one")
    victim = cluster.followers()[0]
    number = victim.runtime.node
    rest = tuple(node for node in cluster.members if node != number)
    change(cluster, rest)
    cluster.run(500)
    outcomes = delete(victim, number)
    cluster.run(50)
    assert outcomes == [ReplicaDeleted(1, number)]
    created = cluster.create(number, LATER, learner_of(*rest, node=number))
    change(cluster, rest, (LATER,), home(LATER, number))
    cluster.run(300)
    assert created == [ReplicaCreated(1, LATER)]
    assert victim.machine.commands == [b"one"]
    promoted = change(cluster, (*rest, LATER))
    cluster.run(500)
    assert [type(outcome) for outcome in promoted] == [Committed]


def test_deletion_fails_pending_requests() -> None:
    """Deleting the leader's replica completes its pending proposal as Unknown and rejects its pending read."""
    cluster = Cluster()
    leader = cluster.leader()
    leader.threads.held.add("apply")
    outcomes = cluster.propose(b"x", at=leader)
    reads: list[Any] = []
    leader.handle.read_index(reads.append)
    deleted = delete(leader, leader.handle.replica)
    assert [type(outcome) for outcome in outcomes] == [Unknown]
    assert [type(outcome) for outcome in reads] == [Refused]
    cluster.run(50)
    leader.threads.held.clear()
    cluster.run(50)
    assert deleted == [ReplicaDeleted(1, leader.handle.replica)]
    assert leader.handle.status().snapshots_written == 0


def test_deleting_never_created_replica_keeps_existing_one() -> None:
    """A late deletion for an abandoned move reaches a node that now hosts another replica of the group. The
    tombstone and that replica both survive a crash (simulator seed 552191).
    """
    cluster, joined = with_a_learner()
    outcomes = delete(joined, LATER + 7)
    cluster.commit(b"three")
    assert outcomes == [ReplicaDeleted(1, LATER + 7)]
    for _ in range(2):
        assert joined.runtime.groups[1].replica == LATER
        assert joined.runtime.deleted(1, LATER + 7)
        assert not joined.runtime.deleted(1, LATER)
        assert joined.machine.commands == [b"one", b"two", b"three"]
        cluster.crash(4)
        joined = cluster.restart(4)
        cluster.run(500)


def test_deleting_other_id_keeps_recovered_replica() -> None:
    """A replica is recovered but not yet started. Deleting a different ID of its group leaves it intact."""
    cluster, joined = with_a_learner()
    cluster.crash(4)
    add, cluster._add_group = cluster._add_group, lambda node: None  # type: ignore[method-assign]
    joined = cluster.restart(4)
    deleted = delete(joined, 4)
    cluster.quiet()
    assert deleted == [ReplicaDeleted(1, 4)]
    cluster._add_group = add  # type: ignore[method-assign]
    assert joined.runtime.creations[1].replica == LATER
    cluster.crash(4)
    assert cluster.restart(4).handle.status().core is not None


def test_deleting_unidentifiable_replica_tombstones_both_possible_ids() -> None:
    """The creation record is corrupt, so the replica's ID is unknown. Deletion still succeeds, and covers both the
    requested ID and the bootstrap ID (simulator seed 300881).
    """
    cluster, joined = with_a_learner()
    stop(cluster, 4)
    corrupt_record(cluster, 4, Kind.CREATE)
    joined = cluster.restart(4)
    assert 1 not in joined.runtime.creations
    assert delete(joined, LATER) == []
    cluster.quiet()
    cluster.crash(4)
    joined = cluster.restart(4)
    assert joined.runtime.deleted(1, LATER)
    assert joined.runtime.deleted(1, 4), "the bootstrap replica must not restart with an empty log"
    assert cluster.create(4, LATER + 1, learner_of(1, 2, 3)) == []
    cluster.quiet()
    assert 1 in joined.runtime.groups


def test_stop_rejects_pending_deletion() -> None:
    cluster = Cluster()
    node = cluster.nodes[1]
    node.writer.held = True
    outcomes = delete(node, 1)
    node.runtime.stop()
    assert [type(outcome) for outcome in outcomes] == [Refused]


def test_stop_rejects_pending_creation() -> None:
    """The runtime stops while a replica's creation waits for the disk. The request is rejected, and the late write
    adds no second outcome.
    """
    cluster = Cluster()
    node = cluster.join(4)
    node.writer.held = True
    outcomes = cluster.create(4, LATER, learner_of(1, 2, 3))
    node.runtime.stop()
    assert [type(outcome) for outcome in outcomes] == [Refused]
    node.writer.held = False
    cluster.quiet()
    assert [type(outcome) for outcome in outcomes] == [Refused]


def test_creation_is_busy_until_previous_replicas_files_are_removed() -> None:
    """Files are removed per group, so an unfinished deletion would also remove the new replica's files."""
    cluster, joined = with_a_learner()
    change(cluster, (1, 2, 3))
    cluster.run(200)
    joined.threads.held.add("apply")
    deleted = delete(joined, LATER)
    cluster.run(20)
    later = learner_of(1, 2, 3, replica=LATER + 1)
    (rejection,) = cluster.create(4, LATER + 1, later)
    assert isinstance(rejection, Refused)
    assert rejection.busy
    joined.threads.held.clear()
    cluster.run(20)
    assert deleted == [ReplicaDeleted(1, LATER)]
    created = cluster.create(4, LATER + 1, later)
    cluster.run(20)
    assert created == [ReplicaCreated(1, LATER + 1)]


def test_requests_from_callback_during_stop_are_rejected() -> None:
    """A proposal's callback issues four new requests while the node stops. Each one gets a rejection."""
    cluster = Cluster()
    leader = cluster.leader()
    leader.threads.held.add("apply")
    outcomes: list[Any] = []

    def propose_again(outcome: Any) -> None:
        outcomes.append(outcome)
        if len(outcomes) == 1:
            leader.handle.propose(b"", 0, propose_again)
            leader.handle.read_index(outcomes.append)
            leader.handle.transfer(cluster.members[-1], outcomes.append)
            leader.handle.propose_membership(MembershipChange((1, 2)), outcomes.append)

    leader.handle.propose(b"", 0, propose_again)
    leader.runtime.stop()
    assert [type(outcome) for outcome in outcomes] == [Unknown, Refused, Refused, Refused, Refused]


def test_replica_added_during_disk_stall_is_marked_stalled() -> None:
    """A group is added to a node whose disk is already stalled. The new replica reports the stall after one tick."""
    cluster = Cluster()
    node = cluster.followers()[0]
    node.writer.held = True
    leader = cluster.leader()
    cluster.propose(b"waits for the disk", at=leader)
    cluster.until(lambda: node.handle.status().core.storage_stalled)
    handle = node.runtime.add_group(
        group=9,
        replica=node.runtime.node,
        configuration=cluster.configuration,
        nodes={member: member for member in cluster.members},
        machine=Journal(),
        listener=Listener(),
    )
    cluster.tick()
    core = handle.status().core
    assert core is not None
    assert core.storage_stalled


# --- replica locations ----------------------------------------------------------------------------------------------


def beat(sender: int, to: int, term: int = 9) -> Envelope:
    return Envelope(1, Heartbeat(sender=sender, to=to, term=term, incarnation=1, commit=0, round=1))


def test_response_to_unknown_leader_goes_to_sending_node() -> None:
    """An unknown replica sends a heartbeat from node 7. The follower accepts it as leader and responds to node 7."""
    cluster = Cluster()
    cluster.run(500)
    node = cluster.followers()[0]
    sent: list[tuple[int, Any]] = []
    node.runtime._transport.send = lambda to, channel, envelopes: sent.extend(  # type: ignore[method-assign]
        (to, envelope.message) for envelope in envelopes
    )
    node.runtime.received(7, [beat(LATER, node.handle.replica)])
    node.writer.work()
    assert [(to, type(message).__name__) for to, message in sent if message.to == LATER] == [(7, "HeartbeatResponse")]
    assert node.handle.leader()[:2] == (LATER, 7)


def test_message_from_known_replica_on_wrong_node_is_dropped() -> None:
    """Three heartbeats arrive from nodes that do not host their senders. Each is dropped and counted."""
    cluster, joined = with_a_learner()
    node = cluster.nodes[2]
    for sender, at in ((1, 3), (LATER, 1), (3, 9)):
        before = node.runtime.dropped["replica_not_on_node"]
        node.runtime.received(at, [beat(sender, 2)])
        assert node.runtime.dropped["replica_not_on_node"] == before + 1
    assert joined.handle.nodes[LATER] == 4


def test_replica_locations_are_limited_and_configuration_wins() -> None:
    """Locations of unknown and former replicas are evicted. A configured location overrides one learned from a
    message.
    """
    homes = ReplicaLocations({1: 5}, Configuration((1, 2)))
    assert (homes.node_of(1), homes.node_of(2), homes.node_of(3)) == (5, 2, 0)
    for stranger in range(LATER, LATER + 2 * STRANGERS_MAX):
        assert homes.check_sender(stranger, 9)
    assert homes.node_of(LATER) == 0
    last = LATER + 2 * STRANGERS_MAX - 1
    assert homes.node_of(last) == 9
    homes.follow(Configuration((1, 2, last), homes=(home(last, 8),)))
    assert homes.node_of(last) == 8
    assert not homes.check_sender(last, 9)
    for replica in range(LATER + 1000, LATER + 1000 + 2 * PAST_MAX):
        homes.follow(Configuration((1, 2, replica), homes=(home(replica, 8),)))
    assert len(homes.known) <= PAST_MAX + 4
    assert homes.node_of(1) == 5


# --- the disk -------------------------------------------------------------------------------------------------------


def test_leader_with_stalled_disk_is_replaced() -> None:
    """The leader's writes block, and another node takes over. The stall flag clears when the writes resume."""
    cluster = Cluster()
    leader = cluster.leader()
    leader.writer.held = True
    cluster.propose(b"x", at=leader)
    cluster.until(lambda: any(n.handle.ready_to_serve for n in cluster.nodes.values() if n is not leader), ms=1500)
    status = leader.handle.status().core
    assert status is not None
    assert status.storage_stalled
    assert status.role is not Role.LEADER
    leader.writer.held = False
    cluster.run(100)
    status = leader.handle.status().core
    assert status is not None
    assert not status.storage_stalled


def test_listener_sees_start_and_end_of_transfer_caused_by_stall() -> None:
    """A disk stall starts a transfer that later fails. The listener must learn of both events, or it would hold back
    requests forever (found by `test_simulation_diverging.py`).
    """
    cluster = Cluster()
    leader = cluster.leader()
    for node in cluster.nodes.values():
        node.writer.held = True
    cluster.propose(b"x", at=leader)
    cluster.until(lambda: bool(leader.listener.of("handing over")), ms=HUNG_MS + 1500)
    ((_, to),) = leader.listener.of("handing over")
    assert to in {node.runtime.node for node in cluster.followers()}
    leader.writer.held = False
    # The followers' disks are still stalled, so the transfer times out.
    cluster.until(lambda: leader.listener.of("handing over")[-1] == ("handing over", 0), ms=1500)
    status = leader.handle.status().core
    assert status is not None
    assert status.role is Role.LEADER
