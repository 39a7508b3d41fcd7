"""Tests for Raft's membership rules, one test per rule.

The sources are section 6 of the Raft paper (extended version), chapter 4 of the dissertation "Consensus: Bridging
Theory and Practice" (Ongaro, 2014), and the correction of 2015.
"""

import pytest

from paramserver.consensus.core.errors import MembershipRefused
from paramserver.consensus.core.interface import (
    AppendRequest,
    CampaignNow,
    Configuration,
    EntryKind,
    Heartbeat,
    HeartbeatResponse,
    MembershipChange,
    Role,
    VoteRequest,
    VoteResponse,
)
from paramserver.consensus.core.invariants import SafetyChecker
from tests.unit.consensus.core.harness import Cluster, Host, configuration_entry, entry, follower, leader, of

OLD = Configuration((1, 2, 3), learners=(4, 5), next_replica=6)
JOINT = Configuration((3, 4, 5), outgoing=(1, 2, 3), next_replica=6)
NEW = Configuration((3, 4, 5), next_replica=6)


def ready_to_change(replica: int = 1, configuration: Configuration = OLD) -> Host:
    """Return a leader that has committed an entry in its term and whose learners have caught up."""
    host = Host(replica, configuration).lead()
    (round_number, *_) = {heartbeat.round for heartbeat in of(Heartbeat, host.tick(50))}
    for peer in host.core.status().match:
        host.step(host.message(HeartbeatResponse, sender=peer, round=round_number, match_index=1))
    host.persist()
    host.sent.clear()
    return host


def joint_leader(replica: int = 1) -> Host:
    """Return a leader that has appended and persisted JOINT, but has not committed it."""
    host = ready_to_change(replica)
    host.core.propose_membership(MembershipChange(NEW.voters))
    host.persist()
    assert active_configuration(host) == JOINT
    return host


def active_configuration(host: Host) -> Configuration | None:
    return host.core.status().configuration


def grants_vote(host: Host, sender: int, *, term: int, pre: bool = False) -> bool:
    """Return whether `host` votes for `sender`, whose log is up to date."""
    request = host.message(VoteRequest, sender=sender, term=term, pre=pre, last_index=99, last_term=term - 1)
    return any(response.granted for response in of(VoteResponse, host.step(request) + host.persist()))


# --- Raft section 6 -------------------------------------------------------------------------------------------------


def test_6_log_entries_are_replicated_to_all_servers_in_both_configurations() -> None:
    host = joint_leader()
    assert {request.to for request in of(AppendRequest, host.propose(b"x"))} == {2, 3, 4, 5}


@pytest.mark.parametrize("replica", [1, 3, 4])
def test_6_any_server_from_either_configuration_may_serve_as_leader(replica: int) -> None:
    """Under the joint configuration, an old, a shared or a new voter times out and campaigns among all the others."""
    host = Host(replica, JOINT)
    host.tick(5000)
    assert {request.to for request in of(VoteRequest, host.sent)} == {1, 2, 3, 4, 5} - {replica}


@pytest.mark.parametrize(
    ("votes", "wins"),
    [({2}, False), ({2, 4}, False), ({4, 5}, False), ({2, 3}, False), ({2, 3, 4}, True), ({2, 4, 5}, True)],
)
def test_6_an_election_requires_separate_majorities_from_both(votes: set[int], wins: bool) -> None:
    """Under the joint configuration, a candidate wins only with majorities of both the old and the new voters."""
    host = Host(1, JOINT)
    host.tick(3000)
    for pre in (True, False):
        for voter in votes:
            if host.role is (Role.PRE_CANDIDATE if pre else Role.CANDIDATE):
                term = host.term + pre
                host.step(host.message(VoteResponse, sender=voter, term=term, pre=pre, granted=True))
        host.persist()
    assert (host.role is Role.LEADER) == wins


@pytest.mark.parametrize(("holders", "committed"), [({4, 5}, 1), ({2, 3}, 1), ({2, 4}, 1), ({2, 4, 5}, 2), ({3, 4}, 2)])
def test_6_commitment_requires_separate_majorities_from_both(holders: set[int], committed: int) -> None:
    """The joint entry commits only when majorities of both the old and the new voters have stored it."""
    host = joint_leader()
    for peer in holders:
        host.match(peer, 2)
    assert host.core.status().commit_index == committed


def test_6_a_server_always_uses_the_latest_configuration_in_its_log() -> None:
    """A follower appends JOINT without committing it. It then requests votes from the old and the new voters.

    "Regardless of whether the entry is committed."
    """
    host = follower(1, replica=2)
    host.append(configuration_entry(1, 2, OLD), configuration_entry(1, 3, JOINT), after=(1, 1), commit=0)
    assert active_configuration(host) == JOINT
    host.tick(5000)
    host.persist()
    assert {request.to for request in of(VoteRequest, host.sent)} == {1, 3, 4, 5}


def test_6_a_new_leader_may_be_chosen_under_either_configuration() -> None:
    """A replica that has not received JOINT wins with the votes of the old members alone.

    "If the leader crashes, a new leader may be chosen under either C_old or C_old,new, depending on whether the winning
    candidate has received C_old,new."
    """
    host = Host(2, OLD)
    host.lead()
    assert active_configuration(host) == OLD


def test_6_once_the_joint_configuration_is_committed_the_leader_creates_the_new_one() -> None:
    """When both majorities acknowledge JOINT, the leader automatically appends NEW."""
    host = joint_leader()
    assert host.core.status().last_index == 2
    for peer in (2, 4, 5):
        host.match(peer, 2)
    assert active_configuration(host) == NEW
    created = host.core.entry(3)
    assert created is not None
    assert created.kind is EntryKind.CONFIGURATION


def test_6_when_the_new_configuration_is_committed_the_old_one_is_irrelevant() -> None:
    """Two new voters are enough to commit NEW. The leader then tracks only the new members."""
    host = joint_leader()
    for peer in (3, 4):
        host.match(peer, 2)
    host.persist()
    for peer in (4, 5):
        host.match(peer, 3)
    assert host.core.status().commit_index == 3
    assert set(host.core.status().match) == {3, 4, 5}


def test_6_new_servers_join_as_non_voting_members() -> None:
    """Both learners receive and acknowledge an entry, but the entry stays uncommitted.

    "The leader replicates log entries to them, but they are not considered for majorities."
    """
    host = ready_to_change()
    assert {request.to for request in of(AppendRequest, host.propose(b"x"))} >= {4, 5}
    host.persist()
    for learner in (4, 5):
        host.match(learner, 2)
    assert host.core.status().commit_index == 1


def test_6_a_leader_that_is_not_in_the_new_configuration_does_not_count_itself() -> None:
    """The outgoing leader has stored NEW, but still needs two of the three new voters to commit it.

    "It replicates log entries but does not count itself in majorities."
    """
    host = joint_leader()
    for peer in (3, 4):
        host.match(peer, 2)
    host.persist()
    host.match(3, 3)
    assert host.role is Role.LEADER
    assert host.core.status().commit_index == 2
    host.match(4, 3)
    assert host.core.status().commit_index == 3


def test_6_removed_leader_steps_down_once_the_new_configuration_is_committed() -> None:
    """After NEW commits, the removed leader asks replica 3 to campaign, and then steps down."""
    host = joint_leader()
    for index in (2, 3):
        for peer in (3, 4):
            host.match(peer, index)
        host.persist()
    assert {request.to for request in of(CampaignNow, host.sent)} == {3}
    host.tick(350)
    assert host.role is not Role.LEADER


def test_6_removed_servers_do_not_disrupt_the_cluster() -> None:
    """A server is removed during a partition. When it reconnects, it learns of its removal, and the leader and term
    stay the same.

    "Servers disregard RequestVote RPCs when they believe a current leader exists."
    """
    cluster = Cluster.of_size(3)
    first = cluster.elect()
    removed = next(host for host in cluster.up() if host is not first)
    cluster.cut(removed.replica)
    first.core.propose_membership(MembershipChange(tuple(v for v in (1, 2, 3) if v != removed.replica)))
    cluster.run(100)
    term = first.term
    cluster.heal()
    cluster.run(5000)
    assert cluster.leader() is first
    assert first.term == term
    assert removed.core.status().removed


# --- dissertation chapter 4 -----------------------------------------------------------------------------------------


def test_dissertation_4_1_server_accepts_entries_from_a_leader_outside_its_configuration() -> None:
    """A server that knows only voters 1 to 3 appends an entry from replica 7 and follows that replica."""
    host = Host(9, Configuration((1, 2, 3)))
    sent = host.append(entry(1, 1), term=1, sender=7) + host.persist()
    assert host.core.status().leader == 7
    assert host.core.status().last_index == 1
    assert sent


def test_dissertation_4_1_server_votes_for_a_candidate_outside_its_configuration() -> None:
    host = Host(2, Configuration((1, 2, 3)))
    assert grants_vote(host, 7, term=3, pre=True)
    assert grants_vote(host, 7, term=3)


def test_dissertation_4_1_a_server_votes_though_it_is_not_part_of_its_own_configuration() -> None:
    """A non-member and a learner both grant votes.

    A server may have become a voter without knowing it yet, and the election may depend on its vote.
    """
    assert grants_vote(Host(4, Configuration((1, 2, 3))), 2, term=3)
    assert grants_vote(Host(4, OLD), 2, term=3)


def test_dissertation_4_1_a_server_falls_back_to_the_previous_configuration_in_its_log() -> None:
    """A new leader overwrites the uncommitted JOINT entry, so the follower returns to OLD."""
    host = follower(1, replica=2)
    host.append(configuration_entry(1, 2, OLD), configuration_entry(1, 3, JOINT), after=(1, 1))
    host.append(entry(2, 3), after=(1, 2), term=2, sender=3)
    assert active_configuration(host) == OLD


def test_dissertation_4_1_second_change_is_rejected_while_one_is_in_progress() -> None:
    host = joint_leader()
    with pytest.raises(MembershipRefused, match="only one change can run at a time"):
        host.core.propose_membership(MembershipChange((1, 2, 3)))


def test_dissertation_4_2_1_a_new_server_catches_up_before_it_votes() -> None:
    """The leader rejects the promotion of a learner that has never responded."""
    host = leader(1, replica=1, configuration=OLD)
    host.match(2, 2)
    with pytest.raises(MembershipRefused, match="learner 4 has not answered"):
        host.core.propose_membership(MembershipChange((1, 2, 3, 4)))


def test_dissertation_4_2_2_removed_leader_leads_until_its_removal_is_committed() -> None:
    """The leader has appended NEW, which excludes it. It still accepts and replicates proposals."""
    host = joint_leader()
    for peer in (3, 4):
        host.match(peer, 2)
    assert active_configuration(host) == NEW
    assert host.role is Role.LEADER
    assert of(AppendRequest, host.propose(b"x"))


def test_dissertation_4_2_2_server_campaigns_while_its_removal_is_uncommitted() -> None:
    """Only replica 1 has stored C_new, which removes it. Replica 2 has a shorter log and cannot win, so replica 1 must
    campaign and complete the change. Replica 2 then becomes the leader.

    "It might still be needed until the C_new entry is committed."
    """
    joint, new = Configuration((2,), outgoing=(1, 2), next_replica=3), Configuration((2,), next_replica=3)
    hosts = [follower(1, replica=replica, configuration=Configuration((1, 2))) for replica in (1, 2)]
    cluster = Cluster(*hosts)
    for host in hosts:
        host.append(configuration_entry(1, 2, joint), after=(1, 1), sender=3 - host.replica)
    hosts[0].append(configuration_entry(1, 3, new), after=(1, 2), sender=2)
    assert not grants_vote(hosts[0], 2, term=1, pre=True)
    cluster.run(3000)
    assert [host.replica for host in cluster.leaders()] == [2]
    assert hosts[1].core.status().commit_index >= 3
    assert hosts[0].core.status().removed


def test_dissertation_4_2_2_server_stops_campaigning_once_its_removal_is_committed() -> None:
    """A follower has committed NEW, which excludes it. It requests no votes during 5 s without a leader."""
    host = follower(1, replica=2)
    host.append(configuration_entry(1, 2, OLD), configuration_entry(1, 3, NEW), after=(1, 1), commit=3)
    host.persist()
    host.sent.clear()
    host.tick(5000)
    assert of(VoteRequest, host.sent) == []


def test_dissertation_4_3_new_leader_completes_an_unfinished_change() -> None:
    """A replica is elected with JOINT in its log. It appends NEW once its no-op commits."""
    host = follower(1, replica=3, configuration=OLD)
    host.append(configuration_entry(1, 2, JOINT), after=(1, 1))
    host.persist()
    host.lead()
    for peer in (1, 4):
        host.match(peer, 3)
    assert active_configuration(host) == NEW


def test_dissertation_4_3_old_and_new_majorities_never_decide_independently() -> None:
    """A partition separates three old voters from their three replacements during the change.

    Nothing commits until the partition heals. The change then completes without a safety violation.
    """
    cluster = Cluster.of_size(3)
    first = cluster.elect()
    for replica in (4, 5, 6):
        cluster.hosts[replica] = Host(replica, Configuration((1, 2, 3)))
    first.core.propose_membership(MembershipChange((1, 2, 3), (4, 5, 6)))
    cluster.run(200)
    first.core.propose_membership(MembershipChange((4, 5, 6)))
    checker = SafetyChecker()

    def watch() -> None:
        checker.check([host.core for host in cluster.up()])

    cluster.cut(1, 2, 3)
    cluster.run(2000, watch=watch)
    assert first.core.status().commit_index == 2
    cluster.heal()
    cluster.run(3000, watch=watch)
    assert {host.replica for host in cluster.leaders()} <= {4, 5, 6}
    assert all(cluster.hosts[old].core.status().removed for old in (1, 2, 3))


# --- the condition of 2015 ------------------------------------------------------------------------------------------


def test_2015_no_change_before_the_leader_committed_an_entry_of_its_term() -> None:
    """A new leader rejects a membership change until its no-op commits (bug: change_before_own_term).

    Otherwise, the uncommitted configurations of two leaders could have disjoint majorities. See "bug in single-server
    membership changes" (raft-dev, July 2015).
    """
    host = leader(1, replica=1)
    with pytest.raises(MembershipRefused, match="no entry of its own term"):
        host.core.propose_membership(MembershipChange((1, 2, 3), (4,)))
    host.match(2, 2)
    host.core.propose_membership(MembershipChange((1, 2, 3), (4,)))
