"""Membership changes: joint consensus, rejected changes, learners and removed replicas."""

from dataclasses import replace

import pytest

from paramserver.consensus.core.configuration import MEMBERS_MAX
from paramserver.consensus.core.errors import MembershipRefused, NotLeader
from paramserver.consensus.core.interface import (
    AppendRequest,
    AppendResponse,
    CampaignNow,
    Configuration,
    HardState,
    Heartbeat,
    HeartbeatResponse,
    Home,
    MembershipChange,
    Removed,
    Role,
    VoteRequest,
    VoteResponse,
)
from paramserver.consensus.core.raft import RaftConfig
from paramserver.consensus.core.replica.stale_messages import INCARNATIONS_MAX
from tests.protocols import raft_only
from tests.unit.consensus.core.harness import (
    THREE,
    Cluster,
    Disk,
    Host,
    configuration_entry,
    entry,
    follower,
    leader,
    meta,
    of,
    offer,
)

pytestmark = pytest.mark.usefixtures("scripted_protocol")

LEARNING = Configuration((1, 2, 3), learners=(4,), next_replica=5)


def active_configuration(host: Host) -> Configuration:
    configuration = host.core.status().configuration
    assert configuration is not None
    return configuration


def serving_leader(configuration: Configuration = LEARNING, *, silent: tuple[int, ...] = (), **rest) -> Host:  # type: ignore[no-untyped-def]
    """Return a leader whose no-op is committed. All peers except those in `silent` have responded recently."""
    host = Host(1, configuration, **rest).lead()
    for _ in range(2):
        sent = of(Heartbeat, host.tick(200))
        for peer in (*configuration.voters, *configuration.learners):
            if peer != 1 and peer not in silent:
                host.respond_to_round(peer, sent[-1].round, match=1)
    host.persist()
    assert host.core.status().commit_index == 1
    host.sent.clear()
    return host


def change(*voters: int, learners: tuple[int, ...] = (), homes: tuple[Home, ...] = ()) -> MembershipChange:
    return MembershipChange(voters, learners, homes)


def expect_rejection(host: Host, wanted: MembershipChange) -> MembershipRefused:
    """Propose a change that must be rejected without any change of state, and return the error."""
    before = host.core.status()
    with pytest.raises(MembershipRefused) as caught:
        host.core.propose_membership(wanted)
    assert host.core.status() == before
    return caught.value


def commit(host: Host) -> None:
    """Have every peer acknowledge the leader's entire log."""
    for peer in list(host.core.status().match):
        host.match(peer, host.core.status().last_index)
    host.persist()


# --- steps ----------------------------------------------------------------------------------------------------------


def test_adding_learner_takes_one_entry() -> None:
    host = serving_leader(THREE)
    home = Home(4, 4, b"u" * 16, "localhost:1")
    host.core.propose_membership(change(1, 2, 3, learners=(4,), homes=(home,)))
    assert active_configuration(host) == Configuration((1, 2, 3), learners=(4,), homes=(home,), next_replica=5)
    commit(host)
    assert host.core.status().last_index == 2


def test_a_change_of_voters_passes_through_a_joint_configuration() -> None:
    """Replacing voter 3 with 4 appends a joint configuration. Once it commits, the leader appends the final one."""
    host = serving_leader()
    assert host.core.propose_membership(change(1, 2, 4)) == (1, 2)
    assert active_configuration(host) == Configuration((1, 2, 4), outgoing=(1, 2, 3), next_replica=5)
    host.persist()
    assert host.core.status().last_index == 2
    host.match(2, 2)
    # Replicas 1 and 2 are a majority of both {1, 2, 4} and {1, 2, 3}.
    assert host.core.status().commit_index == 2
    assert active_configuration(host) == Configuration((1, 2, 4), next_replica=5)
    assert host.core.status().configuration_index == 3


def test_the_order_of_voters_changes_in_one_step() -> None:
    host = serving_leader()
    host.core.propose_membership(change(3, 1, 2, learners=(4,)))
    assert active_configuration(host) == replace(LEARNING, voters=(3, 1, 2))


def test_home_is_dropped_with_removed_member() -> None:
    """A member's home (its node and address) stays in the joint configuration and is absent from the final one."""
    homes = tuple(Home(replica, replica, b"", f"host:{replica}") for replica in (1, 2, 3, 4))
    host = serving_leader(replace(LEARNING, homes=homes))
    host.core.propose_membership(change(1, 2, 4))
    assert active_configuration(host).homes == homes
    commit(host)
    assert active_configuration(host).homes == (homes[0], homes[1], homes[3])


def test_new_leader_completes_inherited_joint_configuration() -> None:
    """A leader elected in a joint configuration appends the final configuration once its no-op commits."""
    joint = Configuration((1, 2, 4), outgoing=(1, 2, 3), next_replica=5)
    host = follower(1, replica=2, configuration=LEARNING)
    host.append(configuration_entry(1, 2, joint), after=(1, 1))
    host.persist()
    host.lead()
    assert active_configuration(host) == joint
    host.match(1, 3)
    assert active_configuration(host) == replace(joint, outgoing=())
    assert host.core.status().configuration_index == 4


# --- repeated requests ----------------------------------------------------------------------------------------------


def test_membership_change_is_idempotent() -> None:
    """Requesting the current or pending membership returns the existing entry's term and index, and appends nothing."""
    host = serving_leader()
    assert host.core.propose_membership(change(1, 2, 3, learners=(4,))) == (0, 0)
    first = host.core.propose_membership(change(1, 2, 4))
    assert host.core.propose_membership(change(1, 2, 4)) == first
    commit(host)
    assert host.core.propose_membership(change(1, 2, 4)) == (1, 3)
    commit(host)
    assert host.core.propose_membership(change(1, 2, 4)) == (1, 3)
    assert host.core.status().last_index == 3


def test_repeated_change_returns_snapshot_position_after_compaction() -> None:
    host = serving_leader()
    host.core.propose_membership(change(1, 2, 3))
    host.propose(b"x", b"y")
    commit(host)
    host.core.compact(meta(4, 1, active_configuration(host)), keep_from=5)
    assert host.core.propose_membership(change(1, 2, 3)) == (1, 4)


# --- rejected changes -----------------------------------------------------------------------------------------------


def test_only_a_leader_changes_members() -> None:
    host = follower(1)
    with pytest.raises(NotLeader):
        host.core.propose_membership(change(1, 2))


def test_change_is_rejected_until_leader_commits_in_its_term() -> None:
    """A new leader rejects a change as retryable, and accepts it after its no-op commits
    (bug: change_before_own_term).
    """
    host = leader(1, replica=1)
    error = expect_rejection(host, change(1, 2, 3, learners=(4,)))
    assert error.later
    assert "no entry of its own term" in str(error)
    host.match(2, 2)
    host.core.propose_membership(change(1, 2, 3, learners=(4,)))


def test_second_change_is_rejected_until_first_commits() -> None:
    """Another change is accepted only after both the joint and the final configuration have committed."""
    host = serving_leader()
    host.core.propose_membership(change(1, 2, 4))
    assert expect_rejection(host, change(1, 2)).later
    host.persist()
    host.match(2, 2)
    # The final configuration is appended but not committed.
    error = expect_rejection(host, change(1, 2))
    assert error.later
    assert "under way (entry 3); only one change" in str(error)
    host.persist()
    host.match(4, 3)
    host.core.propose_membership(change(1, 2))


@pytest.mark.parametrize(
    ("wanted", "reason"),
    [
        (change(), "at least one voter; the change would remove replicas 1, 2, 3 and leave none"),
        (change(1, 2, 2), "lists a replica twice"),
        (change(1, 2, 3, learners=(3,)), "lists a replica twice"),
        (change(1, 2, 3, learners=(0,)), "positive"),
        (change(1, 2, 3, learners=tuple(range(100, 100 + MEMBERS_MAX))), f"more than {MEMBERS_MAX} members"),
        (change(1, 2, 3, 7), "replica 7 must be a learner that has caught up before it votes"),
        (change(1, 2, learners=(3, 4)), "replica 3 is a voter and cannot become a learner again"),
        (change(1, 2, 3, learners=(5, 6)), "replicas 5, 6 was removed or skipped"),
        (change(1, 2, 3, learners=(4,), homes=(Home(9, 9),)), "homes [4, 9] do not match the members"),
        (change(1, 2, 3, learners=(4,), homes=(Home(4, 9),)), "replica 4 is on node 4"),
        (change(1, 2, 3, learners=(4, 7), homes=(Home(7, 0),)), "invalid node ID or UUID"),
    ],
)
def test_invalid_change_is_rejected_as_not_retryable(wanted: MembershipChange, reason: str) -> None:
    host = serving_leader(replace(LEARNING, homes=(Home(4, 4),), next_replica=7))
    error = expect_rejection(host, wanted)
    assert reason in str(error)
    assert not error.later


def test_removed_replica_id_cannot_be_reused() -> None:
    host = serving_leader()
    host.core.propose_membership(change(1, 2, 3))
    commit(host)
    assert "at least 5" in str(expect_rejection(host, change(1, 2, 3, learners=(4,))))
    host.core.propose_membership(change(1, 2, 3, learners=(5,)))


def test_unresponsive_learner_is_not_promoted() -> None:
    host = serving_leader(silent=(4,))
    error = expect_rejection(host, change(1, 2, 3, 4))
    assert error.later
    assert "learner 4 has not answered" in str(error)


def test_new_learner_is_not_promoted_before_first_response() -> None:
    host = serving_leader(THREE)
    host.core.propose_membership(change(1, 2, 3, learners=(4,)))
    commit_index = host.core.status().last_index
    host.persist()
    host.match(2, commit_index)
    assert "learner 4 has not answered" in str(expect_rejection(host, change(1, 2, 3, 4)))


def test_a_learner_that_lags_is_promoted_once_it_has_caught_up() -> None:
    """A learner is six bytes behind, and the limit is five. Its promotion is rejected until it acknowledges the
    entry.
    """
    host = serving_leader(config=RaftConfig(caught_up_bytes_max=5))
    host.propose(b"123456")
    host.persist()
    host.match(2, 2)
    error = expect_rejection(host, change(1, 2, 3, 4))
    assert error.later
    assert "lacks 6 bytes of the log; it can be promoted when it lacks at most 5" in str(error)
    host.match(4, 2)
    host.core.propose_membership(change(1, 2, 3, 4))


def test_a_learner_that_waits_for_a_snapshot_is_not_promoted() -> None:
    host = serving_leader()
    host.propose(b"x", b"y")
    host.persist()
    host.match(2, 3)
    host.core.compact(meta(3, 1, LEARNING), keep_from=4)
    assert "waits for a snapshot" in str(expect_rejection(host, change(1, 2, 3, 4)))


def test_removal_that_leaves_no_reachable_quorum_is_rejected() -> None:
    """Replica 2 is unresponsive, so removing replica 3 fails. The error states how many voters would be reachable."""
    host = serving_leader(Configuration((1, 2, 3), next_replica=4), silent=(2,))
    error = expect_rejection(host, change(1, 2))
    assert error.later
    assert str(error) == (
        "removing replica 3 would leave 1 of 2 voters reachable (replica 2 does not answer); a majority of 2 is 2"
    )
    # Removing the unresponsive replica is allowed.
    host.core.propose_membership(change(1, 3))


def test_new_leader_treats_peer_as_unreachable_until_it_responds() -> None:
    """Right after an election, a change that depends on a silent voter is rejected. If that voter were dead, the
    joint configuration would block the group forever (seeds 30064 and 30065).
    """
    host = Host(1, Configuration((1, 2, 3), next_replica=4)).lead()
    host.match(3, 1)
    assert host.core.status().commit_index == 1
    assert "replica 2 does not answer" in str(expect_rejection(host, change(1, 2)))
    host.match(2, 1)
    host.core.propose_membership(change(1, 2))


def test_a_dead_node_is_replaced_in_one_change() -> None:
    """Learner 4 replaces the unresponsive voter 3. Both configuration entries commit without replica 3."""
    host = serving_leader(silent=(3,))
    host.core.propose_membership(change(1, 2, 4))
    host.persist()
    host.match(2, 2)
    host.persist()
    host.match(2, 3)
    assert host.core.status().commit_index == 3
    assert sorted(host.core.status().match) == [2, 4]


def test_change_is_rejected_during_leadership_transfer() -> None:
    host = serving_leader()
    host.core.transfer(2)
    with pytest.raises(MembershipRefused, match="transferred to replica 2") as caught:
        host.core.propose_membership(change(1, 2, 3))
    assert caught.value.later


# --- quorums --------------------------------------------------------------------------------------------------------


def test_joint_commit_needs_old_and_new_majorities() -> None:
    """All new voters hold an entry, but it commits only when a majority of the old voters holds it too."""
    configuration = Configuration((1, 2, 3), learners=(4, 5), next_replica=6)
    host = serving_leader(configuration)
    host.core.propose_membership(change(1, 4, 5))
    host.persist()
    host.match(4, 2)
    host.match(5, 2)
    assert host.core.status().commit_index == 1  # {1} is not a majority of {1, 2, 3}.
    host.match(3, 2)
    assert host.core.status().commit_index == 2


def test_departing_leader_does_not_count_itself_for_commit() -> None:
    """Leader 1 changes the voters to {2, 3}. The final configuration commits only when both acknowledge it."""
    host = serving_leader(Configuration((1, 2, 3), learners=(4,), next_replica=5))
    host.core.propose_membership(change(2, 3))
    host.persist()
    host.match(2, 2)
    host.match(3, 2)
    host.persist()
    assert active_configuration(host).voters == (2, 3)
    host.match(2, 3)
    assert host.core.status().commit_index == 2
    assert host.role is Role.LEADER
    host.match(3, 3)
    assert host.core.status().commit_index == 3


def test_departing_leader_steps_down_when_new_voters_are_silent() -> None:
    host = serving_leader(Configuration((1, 2), next_replica=3))
    host.core.propose_membership(change(2))
    host.persist()
    host.match(2, 2)
    host.tick(700)
    assert host.role is not Role.LEADER


# --- removing the leader --------------------------------------------------------------------------------------------


def test_removed_leader_transfers_leadership_after_commit() -> None:
    """A leader removes itself. Another replica leads the next term without a timeout, and can commit entries."""
    cluster = Cluster.of_size(3)
    old = cluster.elect()
    old.core.propose_membership(change(*(voter for voter in (1, 2, 3) if voter != old.replica)))
    terms = old.term
    cluster.settle()
    (new,) = [host for host in cluster.leaders() if host is not old]
    assert new.term == terms + 1
    cluster.run(100)
    assert old.core.status().removed
    new.propose(b"x")
    cluster.settle()
    assert new.core.status().commit_index == new.core.status().last_index


def test_removed_leader_without_reachable_successor_steps_down() -> None:
    """Both remaining voters are disconnected when the leader's removal commits, so it steps down immediately."""
    host = serving_leader(Configuration((1, 2, 3), next_replica=4))
    host.core.propose_membership(change(2, 3))
    host.persist()
    for peer in (2, 3):
        host.match(peer, 2)
    host.persist()
    for peer in (2, 3):
        host.core.connection(peer, closed=True)
    host.match(2, 3)
    sent = host.match(3, 3)
    assert host.role is not Role.LEADER
    assert host.core.status().removed
    # It still sent the final commit index to both voters.
    assert [heartbeat.commit for heartbeat in of(Heartbeat, sent)] == [3, 3]


def test_removed_leader_steps_down_when_transfer_times_out() -> None:
    """A removed leader sends CampaignNow, but its successor never campaigns. The leader steps down anyway."""
    host = serving_leader(Configuration((1, 2, 3), next_replica=4))
    host.core.propose_membership(change(2, 3))
    host.persist()
    for index in (2, 3):
        for peer in (2, 3):
            host.match(peer, index)
        host.persist()
    assert [request.to for request in of(CampaignNow, host.sent)] == [2]
    assert host.role is Role.LEADER
    for _ in range(8):
        host.tick(50)
        host.match(2, 3)
        host.match(3, 3)
    assert host.role is not Role.LEADER
    assert host.core.status().removed


def test_a_single_voter_may_be_replaced() -> None:
    """The sole voter adds a learner and then makes it the only voter. The new voter becomes leader."""
    cluster = Cluster(Host(1, Configuration((1,))), Host(2, Configuration((1,))))
    first = cluster.elect()
    first.core.propose_membership(change(1, learners=(2,)))
    cluster.run(100)
    first.core.propose_membership(change(2))
    cluster.run(1000)
    assert [host.replica for host in cluster.leaders()] == [2]
    assert first.core.status().removed


# --- learners -------------------------------------------------------------------------------------------------------


def test_empty_learner_catches_up_and_is_promoted() -> None:
    """A replica with an empty log joins as a learner, applies the leader's log, and becomes a voter."""
    cluster = Cluster.of_size(3)
    first = cluster.elect()
    first.propose(b"a", b"b")
    cluster.settle()
    cluster.hosts[65536] = Host(65536, THREE)
    first.core.propose_membership(change(1, 2, 3, learners=(65536,)))
    cluster.run(200)
    newcomer = cluster.hosts[65536]
    assert newcomer.core.status().applied_index == first.core.status().applied_index
    first.core.propose_membership(change(1, 2, 3, 65536))
    cluster.run(200)
    assert newcomer.core.configuration == Configuration((1, 2, 3, 65536), next_replica=65537)
    assert newcomer.core.status().commit_index == first.core.status().commit_index


def test_learner_neither_campaigns_nor_counts_for_commit() -> None:
    """A learner sends nothing during five seconds without a leader. An entry held only by the leader and a learner
    stays uncommitted.
    """
    host = Host(4, LEARNING)
    assert host.tick(5000) == []
    host = serving_leader()
    host.propose(b"x")
    host.persist()
    host.match(4, 2)
    assert host.core.status().commit_index == 1


@raft_only
def test_learner_unaware_of_its_promotion_grants_vote() -> None:
    """A lagging replica votes although its own configuration lists it as a learner (Raft dissertation, section 4.1).
    Otherwise, four voters could not elect a leader while one of them is down.
    """
    host = Host(4, LEARNING)
    host.step(host.message(VoteRequest, sender=2, term=3, pre=False, last_index=9, last_term=2))
    (response,) = of(VoteResponse, host.persist())
    assert response.granted


# --- unknown and removed replicas -----------------------------------------------------------------------------------


@raft_only
def test_lagging_replica_follows_and_votes_for_unknown_member() -> None:
    """Replica 7 is not in the follower's configuration yet. The follower accepts its entries and grants it a vote."""
    host = follower(1, replica=2)
    host.append(entry(2, 2), after=(1, 1), term=2, sender=7)
    assert host.core.status().leader == 7
    host = follower(1, replica=2)
    host.step(host.message(VoteRequest, sender=7, term=2, pre=False, last_index=9, last_term=1))
    (response,) = of(VoteResponse, host.persist(), to=7)
    assert response.granted


def test_follower_campaigns_when_unknown_leader_disconnects() -> None:
    host = follower(1, replica=1)
    host.append(entry(2, 2), after=(1, 1), term=2, sender=7)
    host.persist()
    host.core.connection(7, closed=True)
    assert of(VoteRequest, host.drain())


def commit_removal_of_replica_3(host: Host) -> Host:
    """Make the follower commit a configuration without replica 3 at index 2."""
    final = Configuration((1, 2, 4), next_replica=5)
    host.append(configuration_entry(1, 2, final), after=(1, 1), commit=2)
    host.persist()
    host.sent.clear()
    return host


def test_removed_replica_gets_rate_limited_removal_notices() -> None:
    """A follower drops all messages from a removed replica, and responds with Removed at most once per 300 ms."""
    host = commit_removal_of_replica_3(follower(1, replica=2))
    request = host.message(VoteRequest, sender=3, term=9, pre=False, last_index=9, last_term=8)
    notice = Removed(sender=2, to=3, term=1, incarnation=1, index=2)
    assert host.step(request) == [notice]
    assert host.step(request) == []
    assert host.term == 1
    host.tick(200)
    assert host.step(request) == []
    host.heartbeat(sender=1)
    host.tick(100)
    assert of(Removed, host.step(host.message(Heartbeat, sender=3, commit=0, round=1))) == [notice]
    assert host.core.dropped["from_removed"] == 4


def test_no_removal_notice_is_sent_before_removal_commits() -> None:
    """While the removal of replica 3 is uncommitted, its pre-vote gets an ordinary response."""
    host = follower(1, replica=2)
    host.append(configuration_entry(1, 2, Configuration((1, 2, 4), next_replica=5)), after=(1, 1))
    host.persist()
    # A departing leader also keeps leading until its removal is committed.
    sent = host.append(entry(1, 3), after=(1, 2), sender=1)
    assert of(Removed, sent) == []
    sent = host.step(host.message(VoteRequest, sender=3, term=9, pre=True, last_index=9, last_term=8))
    assert of(VoteResponse, sent)


def test_leader_notifies_removed_replica_on_commit() -> None:
    host = serving_leader()
    host.core.propose_membership(change(1, 2, 3))
    host.persist()
    sent = host.match(2, 2)
    assert [(notice.to, notice.index) for notice in of(Removed, sent)] == [(4, 2)]
    assert sorted(host.core.status().match) == [2, 3]


def test_leader_replicates_to_departing_replica_until_commit() -> None:
    host = serving_leader()
    host.core.propose_membership(change(1, 2, 3))
    assert of(AppendRequest, host.drain(), to=4)
    assert 4 in host.core.status().match


def test_replica_stops_permanently_on_removal_notice() -> None:
    """After a Removed message, a replica never campaigns, ignores heartbeats, and rejects proposals and reads."""
    host = follower(1, replica=3)
    host.step(host.message(Removed, sender=1, index=7))
    status = host.core.status()
    assert status.removed
    assert (status.role, status.leader) == (Role.FOLLOWER, 0)
    assert host.tick(5000) == []
    assert host.heartbeat(sender=1, term=5) == []
    assert host.term == 1
    with pytest.raises(NotLeader):
        host.core.propose(b"x", 0)
    host.core.read(1)
    assert [read.refused for read in host.core.ready().reads] == [True]


def test_leader_stops_on_removal_notice() -> None:
    host = leader(1, replica=1)
    host.step(host.message(Removed, sender=3, term=9, index=7))
    assert host.core.status().removed
    assert host.term == 2  # It does not adopt the sender's term.


def test_removal_notice_older_than_membership_is_ignored() -> None:
    """A replica added at index 2 ignores a Removed message that is based on the configuration at index 1."""
    host = follower(1, replica=4, configuration=THREE)
    host.append(configuration_entry(1, 2, LEARNING), after=(1, 1), commit=2)
    host.step(host.message(Removed, sender=2, index=1))
    assert not host.core.status().removed
    assert host.core.dropped["not_removed"] == 1


def test_replica_stops_when_its_removal_commits() -> None:
    """A replica learns of its removal from a committed log entry or from a snapshot."""
    host = follower(1, replica=3)
    without = Configuration((1, 2), next_replica=4)
    host.append(configuration_entry(1, 2, without), after=(1, 1))
    assert not host.core.status().removed  # it may be rolled back
    host.append(after=(1, 2), commit=2)
    assert host.core.status().removed
    host = follower(1, replica=3)
    host.step(offer(host, meta(9, 1, without)))
    assert host.core.status().removed


def test_removed_replica_stays_removed_after_restart() -> None:
    without = configuration_entry(1, 2, Configuration((1, 2), next_replica=4))
    host = Host(3, disk=Disk(HardState(1, 0, 2), [entry(1, 1), without]))
    assert host.core.status().removed
    assert of(VoteRequest, host.tick(5000)) == []


def test_replica_with_uncommitted_removal_sends_pre_votes_until_notified() -> None:
    """A replica does not know whether its removal committed. It sends only pre-votes, and stops on a Removed
    message.
    """
    host = follower(1, replica=3)
    host.append(configuration_entry(1, 2, Configuration((1, 2), next_replica=4)), after=(1, 1))
    host.persist()
    host.sent.clear()
    host.tick(5000)
    assert {(request.to, request.pre) for request in of(VoteRequest, host.sent)} == {(1, True), (2, True)}
    assert host.term == 1
    host.step(host.message(Removed, sender=1, index=2))
    assert host.core.status().removed


def test_replica_not_yet_added_does_not_campaign() -> None:
    host = Host(65536, THREE)
    assert host.tick(5000) == []
    assert not host.core.status().removed


def test_leader_drops_responses_from_replica_removed_by_predecessor() -> None:
    """A new leader inherits a configuration without replica 4. It drops that replica's responses and does not track
    it.
    """
    host = follower(1, replica=2, configuration=LEARNING)
    host.append(configuration_entry(1, 2, Configuration((1, 2, 3), next_replica=5)), after=(1, 1))
    host.persist()
    host.lead()
    host.match(4, 2)
    host.step(host.message(HeartbeatResponse, sender=4, round=1, match_index=2))
    assert host.core.dropped["not_served"] == 2
    assert 4 not in host.core.status().match


def test_leader_drops_responses_after_removal_commits() -> None:
    host = serving_leader()
    host.core.propose_membership(change(1, 2, 3))
    host.persist()
    host.match(2, 2)
    host.step(host.message(AppendResponse, sender=4, rejected=False, match_index=2))
    assert host.core.dropped["from_removed"] == 1


def test_incarnation_table_size_is_limited() -> None:
    """Messages from many unknown replicas neither grow the table beyond its limit nor evict the leader's record."""
    host = follower(1, replica=2)
    host.heartbeat(sender=1)
    for stranger in range(10, 10 + 3 * INCARNATIONS_MAX):
        host.step(host.message(VoteRequest, sender=stranger, pre=True, last_index=0, last_term=0, incarnation=3))
    assert len(host.core._incarnations) <= INCARNATIONS_MAX
    assert host.core._incarnations[1] == 1
