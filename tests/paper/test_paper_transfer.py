"""Tests for leadership transfer: section 3.10 of "Consensus: Bridging Theory and Practice" (Ongaro, 2014)."""

import pytest

from paramserver.consensus.core.errors import Busy
from paramserver.consensus.core.interface import CampaignNow, Role
from tests.unit.consensus.core.harness import (
    AppendRequest,
    Cluster,
    VoteRequest,
    VoteResponse,
    follower,
    leader,
    of,
    only,
)


def settled_cluster() -> Cluster:
    cluster = Cluster.of_size(3)
    cluster.elect()
    return cluster


def test_3_10_the_prior_leader_stops_accepting_new_client_requests() -> None:
    """A proposal during a transfer raises `Busy`.

    "1. The prior leader stops accepting new client requests."
    """
    host = leader(1)
    host.core.transfer(3)
    with pytest.raises(Busy):
        host.core.propose(b"x", 1)


def test_3_10_the_prior_leader_fully_updates_the_targets_log() -> None:
    """The leader sends a lagging target its missing entries, and does not yet ask it to campaign.

    "2. The prior leader fully updates the target server's log to match its own, using the normal log replication
    mechanism described in Section 3.5."
    """
    host = leader(1)
    host.propose(b"a", b"b")
    host.core.transfer(3)
    sent = host.match(3, 1)
    assert [entry.payload for request in of(AppendRequest, sent, to=3) for entry in request.entries] == [b"a", b"b"]
    assert of(CampaignNow, host.persist()) == []


def test_3_10_the_prior_leader_sends_a_timeout_now_request() -> None:
    """Once the target's log matches, the leader sends `CampaignNow`, which is our name for TimeoutNow.

    "3. The prior leader sends a TimeoutNow request to the target server."
    """
    host = leader(1)
    host.core.transfer(3)
    order = only(CampaignNow, host.match(3, 2) + host.drain())
    assert (order.to, order.term, order.last_index) == (3, 2, 2)


def test_3_10_the_target_starts_a_new_election_at_once() -> None:
    """A follower that receives `CampaignNow` becomes a candidate without a timeout or a pre-vote.

    "This request has the same effect as the target server's election timer firing: the target server starts a new
    election (incrementing its term and becoming a candidate)."
    """
    host = follower(1, term=1, replica=3)
    host.append(after=(1, 1))
    host.step(host.message(CampaignNow, sender=1, last_index=1))
    assert (host.role, host.term, host.core.status().vote) == (Role.CANDIDATE, 2, 3)


def test_3_10_target_wins_before_other_servers_time_out() -> None:
    """The target becomes the leader of term 2 without any clock tick.

    "Once the target server receives the TimeoutNow request, it is highly likely to start an election before any other
    server and become leader in the next term."
    """
    cluster = settled_cluster()
    cluster.leader().core.transfer(3)
    cluster.settle()
    assert [(host.replica, host.term) for host in cluster.leaders()] == [(3, 2)]


def test_3_10_the_targets_next_message_makes_the_prior_leader_step_down() -> None:
    """The leader receives the target's vote request, grants it and becomes a follower.

    "Its next message to the prior leader will include its new term number, causing the prior leader to step down. At
    this point, leadership transfer is complete."
    """
    host = leader(1)
    request = host.message(
        VoteRequest, sender=3, term=host.term + 1, pre=False, last_term=2, last_index=2, transfer=True
    )
    response = only(VoteResponse, host.step(request) + host.persist())
    assert (host.role, response.granted) == (Role.FOLLOWER, True)
    assert host.core.status().transferee == 0


def test_3_10_a_transfer_that_takes_too_long_is_aborted() -> None:
    """The target is unreachable. After 300 ms, the leader accepts and commits a proposal again.

    "If leadership transfer does not complete after about an election timeout, the prior leader aborts the transfer and
    resumes accepting client requests."
    """
    cluster = settled_cluster()
    first = cluster.leader()
    cluster.blocked = {(1, 3)}
    first.core.transfer(3)
    cluster.run(290)
    assert first.core.status().transferee == 3
    cluster.run(10)
    first.propose(b"x")
    cluster.settle()
    assert (first.role, first.core.status().commit_index) == (Role.LEADER, 2)


def test_3_10_group_converges_when_timeout_now_arrives_after_an_abort() -> None:
    """A slow target receives `CampaignNow` after the transfer was aborted. The group still has a leader, and all
    replicas reach the same commit index.
    """
    cluster = settled_cluster()
    first, target = cluster.leader(), cluster.hosts[3]
    first.core.transfer(3)
    order = only(CampaignNow, first.drain())
    first.sent.clear()
    cluster.blocked = {(1, 3)}
    cluster.run(350)
    assert first.core.status().transferee == 0
    cluster.heal()
    target.step(order)  # The delayed request arrives.
    cluster.settle()
    cluster.leader().propose(b"x")
    cluster.settle()
    assert len({host.core.status().commit_index for host in cluster.up()}) == 1


def test_4_2_3_transfer_flag_gets_a_vote_despite_a_live_leader() -> None:
    """After a recent heartbeat, a follower grants a vote only if the request has the transfer flag.

    "Leadership transfer can legitimately cause a server to start an election without waiting an election timeout. In
    that case, RequestVote messages should be processed by other servers even when they believe a current cluster leader
    exists. Those RequestVote requests can include a special flag to indicate this behavior ("I have permission to
    disrupt the leader—it told me to!")." (section 4.2.3)
    """
    host = follower(1, term=1)
    host.heartbeat()
    fields = {"sender": 3, "term": 2, "pre": False, "last_term": 1, "last_index": 1}
    host.step(host.message(VoteRequest, **fields))
    assert host.term == 1
    assert only(VoteResponse, host.step(host.message(VoteRequest, transfer=True, **fields)) + host.persist()).granted


def test_3_10_transfer_target_still_needs_an_up_to_date_log() -> None:
    """A voter rejects a transfer target whose log is shorter than its own, as section 5.4.1 of the paper requires."""
    host = follower(1, 1, term=1)
    request = host.message(VoteRequest, sender=3, term=2, pre=False, last_term=1, last_index=1, transfer=True)
    assert not only(VoteResponse, host.step(request) + host.persist()).granted
