"""Elections: pre-vote, durable votes, check-quorum, and fast failover when the leader's connection closes."""

import random
from collections import deque

import pytest

from paramserver.consensus.core.interface import Configuration, HardState, Role
from paramserver.consensus.core.protocols import CORES
from paramserver.consensus.core.raft import RaftConfig
from tests.unit.consensus.core.harness import (
    AppendResponse,
    Cluster,
    Disk,
    HeartbeatResponse,
    Host,
    VoteRequest,
    VoteResponse,
    entry,
    follower,
    leader,
    log_of,
    of,
    only,
)


def request_vote(host: Host, *, sender: int, term: int, pre: bool = False, last: tuple[int, int] = (9, 9)) -> list:
    """Deliver a vote request from a candidate whose last entry has the (term, index) `last`."""
    last_term, last_index = min(last[0], term), last[1]
    return host.step(
        host.message(VoteRequest, sender=sender, term=term, pre=pre, last_term=last_term, last_index=last_index)
    )


def deliver_vote(host: Host, sender: int, *, pre: bool, granted: bool = True, term: int | None = None) -> list:
    response_term = host.term + (pre and granted)
    return host.step(
        host.message(
            VoteResponse, sender=sender, term=response_term if term is None else term, pre=pre, granted=granted
        )
    )


# --- one voter ------------------------------------------------------------------------------------------------------


def test_single_voter_elects_itself_and_commits_only_what_is_durable() -> None:
    """A sole voter leads only once its vote is durable, and commits entries only once they are durable
    (bug: alone_commits_unsynced).
    """
    host = Host(1, Configuration((1,)))
    host.tick(300)
    assert host.role is Role.CANDIDATE  # its own vote is not durable yet
    host.persist_one()
    assert host.role is Role.LEADER
    host.propose(b"x")
    assert (host.core.status().commit_index, host.applied) == (0, [])
    assert host.core.status().ready_to_serve is False
    host.persist()
    assert [log_entry.index for log_entry in host.applied] == [1, 2]
    assert host.core.status().ready_to_serve is True


def test_learner_never_campaigns() -> None:
    host = Host(9, Configuration((1, 2), (9,)))
    assert host.tick(5000) == []
    assert host.role is Role.FOLLOWER


# --- pre-vote -------------------------------------------------------------------------------------------------------


def test_pre_vote_does_not_change_terms() -> None:
    """A pre-vote for term 2 is granted. Both replicas stay in term 1 and write nothing."""
    candidate, voter = follower(1, term=1, replica=1), follower(1, term=1, replica=2)
    requests = of(VoteRequest, candidate.tick(300), to=2)
    assert [(request.pre, request.term) for request in requests] == [(True, 2)]
    response = only(VoteResponse, voter.step(*requests))
    assert (response.pre, response.granted, response.term) == (True, True, 2)
    assert (candidate.term, voter.term) == (1, 1)
    assert (candidate.writing, voter.writing) == ([], [])


def test_candidate_without_a_majority_never_raises_its_term() -> None:
    host = follower(1, term=1, replica=1)
    host.tick(10_000)
    assert (host.role, host.term) == (Role.PRE_CANDIDATE, 1)


def test_stale_pre_vote_is_rejected_with_current_term() -> None:
    """A voter in term 7 rejects a pre-vote for term 3 and reports term 7 (bug: pre_vote_refused_without_term)."""
    host = follower(1, term=7)
    response = only(VoteResponse, request_vote(host, sender=1, term=3, pre=True))
    assert (response.granted, response.pre, response.term) == (False, True, 7)


def test_pre_candidate_adopts_higher_term_from_rejection() -> None:
    """A rejection from term 6 makes the pre-candidate a follower in term 6 (bug: pre_vote_refused_without_term)."""
    host = follower(1, 1, term=1, replica=1)
    host.tick(300)
    deliver_vote(host, 2, pre=True, granted=False, term=6)
    assert (host.role, host.term) == (Role.FOLLOWER, 6)


def test_higher_term_and_longer_log_on_different_replicas_still_elect() -> None:
    """Replica 1 has the longer log, replica 2 has the higher term, and replica 3 is down. Replica 1 learns the term
    and wins (bug: pre_vote_refused_without_term).
    """
    cluster = Cluster(
        follower(1, 1, 1, replica=1, term=1), follower(1, replica=2, term=5), follower(1, replica=3, term=1)
    )
    cluster.down.add(3)
    cluster.run(2500)
    assert [host.replica for host in cluster.leaders()] == [1]
    assert cluster.hosts[1].term > 5


def test_granted_pre_vote_for_another_term_does_not_count() -> None:
    host = follower(1, term=4, replica=1)
    host.tick(300)
    deliver_vote(host, 2, pre=True, term=4)
    assert host.role is Role.PRE_CANDIDATE
    deliver_vote(host, 2, pre=True, term=9)
    assert (host.role, host.term) == (Role.PRE_CANDIDATE, 4)


def test_stale_log_gets_no_pre_vote() -> None:
    host = follower(1, 2, term=2)
    assert not only(VoteResponse, request_vote(host, sender=1, term=3, pre=True, last=(1, 5))).granted
    assert not only(VoteResponse, request_vote(host, sender=1, term=3, pre=True, last=(2, 1))).granted
    assert only(VoteResponse, request_vote(host, sender=1, term=3, pre=True, last=(2, 2))).granted


# --- votes ----------------------------------------------------------------------------------------------------------


def test_vote_is_sent_only_once_durable() -> None:
    host = follower(1, term=1)
    assert request_vote(host, sender=1, term=2) == []
    batch = host.writing[0].hard_state
    assert batch is not None
    assert (batch.term, batch.vote) == (2, 1)
    assert only(VoteResponse, host.persist()).granted


def test_duplicate_vote_request_also_waits_for_durable_vote() -> None:
    host = follower(1, term=1)
    assert request_vote(host, sender=1, term=2) == []
    assert request_vote(host, sender=1, term=2) == []
    assert [response.granted for response in of(VoteResponse, host.persist())] == [True, True]


def test_candidate_requests_votes_only_once_own_vote_is_durable() -> None:
    host = follower(1, term=1, replica=1)
    host.tick(300)
    sent = deliver_vote(host, 2, pre=True)
    assert host.role is Role.CANDIDATE
    assert of(VoteRequest, sent) == []
    assert [(request.to, request.term, request.pre) for request in of(VoteRequest, host.persist())] == [
        (2, 2, False),
        (3, 2, False),
    ]


def test_vote_survives_a_restart() -> None:
    """After a restart, a voter rejects a second candidate in the same term and still grants its vote to the first."""
    host = follower(1, term=1)
    request_vote(host, sender=1, term=2)
    host.persist()
    host.start()
    assert not only(VoteResponse, request_vote(host, sender=3, term=2)).granted
    assert only(VoteResponse, request_vote(host, sender=1, term=2)).granted


def test_vote_of_an_earlier_term_does_not_count() -> None:
    """A candidate in term 2 ignores a vote from term 1, and wins with a vote from term 2."""
    host = follower(1, term=1, replica=1)
    host.tick(300)
    deliver_vote(host, 2, pre=True)
    host.persist()
    assert (host.role, host.term) == (Role.CANDIDATE, 2)
    deliver_vote(host, 2, pre=False, term=1)
    assert host.role is Role.CANDIDATE
    deliver_vote(host, 2, pre=False)
    assert host.role is Role.LEADER


def test_candidate_rejected_by_majority_becomes_follower() -> None:
    """A replica wins the pre-vote, but both peers reject its real vote request. It becomes a follower again."""
    host = follower(1, term=1, replica=1)
    host.tick(300)
    deliver_vote(host, 2, pre=True)
    host.persist()
    deliver_vote(host, 2, pre=False, granted=False)
    deliver_vote(host, 3, pre=False, granted=False)
    assert host.role is Role.FOLLOWER


# --- check-quorum ---------------------------------------------------------------------------------------------------


def test_follower_with_live_leader_grants_no_votes() -> None:
    """After a heartbeat, a follower rejects pre-votes and ignores vote requests until an election timeout passes."""
    host = follower(1, term=1)
    host.heartbeat(sender=1)
    assert not only(VoteResponse, request_vote(host, sender=3, term=2, pre=True)).granted
    assert request_vote(host, sender=3, term=2) == []
    assert host.term == 1
    host.tick(300)
    assert only(VoteResponse, request_vote(host, sender=3, term=2, pre=True)).granted


def test_leader_grants_no_votes() -> None:
    """A leader rejects a pre-vote, and keeps its role and term after a vote request for a higher term."""
    host = leader(1)
    before = host.term
    assert not only(VoteResponse, request_vote(host, sender=3, term=before + 1, pre=True)).granted
    request_vote(host, sender=3, term=before + 1)
    assert (host.role, host.term) == (Role.LEADER, before)


def test_leader_steps_down_without_responses_from_majority() -> None:
    host = leader(1)
    host.tick(250)
    assert host.role is Role.LEADER
    host.tick(100)
    assert (host.role, host.core.status().leader) == (Role.FOLLOWER, 0)


class Distant(Cluster):
    """Messages from 2 to 3 and from 3 to 1 take `lag_ms`, so only the round trips of replica 3 are slow."""

    def __init__(self, *hosts: Host) -> None:
        super().__init__(*hosts)
        self.lag_ms, self.now_ms, self.under_way = 0, 0, deque()

    def deliver(self, message) -> None:
        if (message.sender, message.to) in {(2, 3), (3, 1)}:
            self.under_way.append((self.now_ms + self.lag_ms, message))
        else:
            super().deliver(message)

    def run(self, elapsed_ms: int) -> None:
        for _ in range(elapsed_ms // 10):
            self.now_ms += 10
            while self.under_way and self.under_way[0][0] <= self.now_ms:
                super().deliver(self.under_way.popleft()[1])
            super().run(10)


@pytest.mark.parametrize("protocol", CORES)
@pytest.mark.parametrize("lag_ms", [560, 1500])
@pytest.mark.parametrize("order", [(3, 1, 2), (3, 2, 1)])
def test_group_commits_although_round_trips_of_one_voter_exceed_the_timeout(protocol, lag_ms, order) -> None:
    voters = Configuration(order)
    for seed in range(10):
        cluster = Distant(
            *(Host(one, voters, protocol=protocol, random=random.Random(seed + one)) for one in (1, 2, 3))
        )
        cluster.run(1000)
        committed = cluster.hosts[3].core.status().commit_index
        assert cluster.leader().replica == 3
        cluster.lag_ms = lag_ms
        cluster.run(6000)
        assert any(host.core.status().commit_index > committed for host in cluster.leaders()), f"seed {seed}"


def test_leader_waits_longer_only_for_its_first_responses() -> None:
    host = follower(1, replica=1)
    host.tick(300)
    deliver_vote(host, 2, pre=True)
    host.persist()
    host.tick(200)
    deliver_vote(host, 2, pre=False)
    host.tick(490)
    assert host.role is Role.LEADER
    host.step(host.message(HeartbeatResponse, sender=2, round=1, match_index=0))
    host.tick(10 + 300)
    assert host.role is Role.FOLLOWER


def test_leader_stays_while_majority_responds() -> None:
    host = leader(1)
    for _ in range(20):
        host.tick(100)
        host.step(host.message(HeartbeatResponse, sender=3, round=1, match_index=0))
    assert host.role is Role.LEADER


def test_replica_with_higher_term_rejoins_through_new_election() -> None:
    """A follower restarts in term 50, so it rejects the current leader. The group elects a leader in a higher term,
    and all replicas follow it.
    """
    cluster = Cluster(*(follower(1, replica=replica, term=1) for replica in (1, 2, 3)))
    cluster.elect()
    cluster.hosts[3].disk.hard_state = HardState(50)
    cluster.hosts[3].start()
    cluster.run(2000)
    assert len(cluster.leaders()) == 1
    assert cluster.leader().term > 50
    assert {host.core.status().leader for host in cluster.up()} == {cluster.leader().replica}


@pytest.mark.parametrize("sender_term", [1, 2])
def test_stale_requests_are_rejected_with_current_term(sender_term: int) -> None:
    """Appends, heartbeats and vote requests from earlier terms get responses with term 3. The log is unchanged."""
    host = follower(1, term=3)
    rejected = only(AppendResponse, host.append(entry(1, 2), after=(1, 1), term=sender_term))
    assert (rejected.rejected, rejected.term) == (True, 3)
    assert only(HeartbeatResponse, host.heartbeat(term=sender_term)).term == 3
    rejection = only(VoteResponse, request_vote(host, sender=1, term=sender_term))
    assert (rejection.granted, rejection.term) == (False, 3)
    assert host.terms() == [1]


# --- the closed-connection hint (C2 closed-connection) --------------------------------------------------------------


def test_followers_campaign_in_voter_order_when_leader_disconnects() -> None:
    """When the leader's connection closes, replica 2 starts a pre-vote immediately and replica 3 waits 30 ms."""
    second, third = follower(1, term=1, replica=2), follower(1, term=1, replica=3)
    for host in (second, third):
        host.heartbeat(sender=1)
        host.core.connection(1, closed=True)
    # The lost leader is skipped in the voter order, so replica 2 is first.
    assert [request.pre for request in of(VoteRequest, second.drain())] == [True, True]
    assert of(VoteRequest, third.drain()) == []
    assert of(VoteRequest, third.tick(20)) == []
    assert len(of(VoteRequest, third.tick(10))) == 2


def test_campaign_delay_skips_position_of_lost_leader() -> None:
    """Replica 5 of five loses leader 2. It waits for the three remaining voters before it, and campaigns after 80
    ms.
    """
    host = follower(1, term=1, replica=5, configuration=Configuration((1, 2, 3, 4, 5)))
    host.heartbeat(sender=2)
    host.core.connection(2, closed=True)
    assert of(VoteRequest, host.tick(70)) == []
    assert len(of(VoteRequest, host.tick(10))) == 4


def test_closed_connection_to_non_leader_starts_no_campaign() -> None:
    host = follower(1, term=1, replica=2)
    host.heartbeat(sender=1)
    host.core.connection(3, closed=True)
    host.core.connection(77, closed=True)
    assert of(VoteRequest, host.tick(200)) == []


def test_votes_are_granted_at_once_when_the_leaders_connection_closed() -> None:
    """A follower rejects a pre-vote while its leader is connected. Once the connection closes, it grants both the
    pre-vote and the vote without waiting for a timeout.
    """
    host = follower(1, term=1, replica=3)
    host.heartbeat(sender=1)
    assert not only(VoteResponse, request_vote(host, sender=2, term=2, pre=True)).granted
    host.core.connection(1, closed=True)
    assert only(VoteResponse, request_vote(host, sender=2, term=2, pre=True)).granted
    request_vote(host, sender=2, term=2)
    assert only(VoteResponse, host.persist()).granted


def test_heartbeat_cancels_closed_connection_hint() -> None:
    """A heartbeat arrives after the leader's connection closed. The follower rejects pre-votes and does not
    campaign.
    """
    host = follower(1, term=1, replica=3)
    host.heartbeat(sender=1)
    host.core.connection(1, closed=True)
    host.heartbeat(sender=1)
    assert not only(VoteResponse, request_vote(host, sender=2, term=2, pre=True)).granted
    assert of(VoteRequest, host.tick(200)) == []


def test_late_entries_do_not_cancel_closed_connection_hint() -> None:
    """Entries from a dead leader can arrive after its connection closes, because bulk traffic is read more slowly.
    The follower accepts them, but still grants pre-votes and campaigns.
    """
    host = follower(1, term=1, replica=3)
    host.heartbeat(sender=1)
    host.core.connection(1, closed=True)
    host.append(entry(1, 2), after=(1, 1), sender=1)
    host.persist()
    assert only(VoteResponse, request_vote(host, sender=2, term=2, pre=True)).granted
    assert of(VoteRequest, host.tick(40)) == []
    assert {request.pre for request in of(VoteRequest, host.tick(10))} == {True}
    # The follower keeps accepting entries, and campaigns when they stop arriving.
    responses = host.append(entry(1, 3), after=(1, 2), sender=1) + host.persist()
    assert max(response.match_index for response in of(AppendResponse, responses)) == 3
    assert of(VoteRequest, host.tick(20)) == []
    assert of(VoteRequest, host.tick(10)) != []


def test_reconnection_alone_does_not_cancel_closed_connection_hint() -> None:
    host = follower(1, term=1, replica=3)
    host.heartbeat(sender=1)
    host.core.connection(1, closed=True)
    host.core.connection(1, closed=False)
    assert only(VoteResponse, request_vote(host, sender=2, term=2, pre=True)).granted


def test_rejected_pre_vote_is_retried_while_leader_is_disconnected() -> None:
    """A rejected pre-vote is retried within 10 ms. The fast retries stop once the leader's connection reopens."""
    host = follower(1, term=1, replica=2)
    host.heartbeat(sender=1)
    host.core.connection(1, closed=True)
    host.drain()
    deliver_vote(host, 3, pre=True, granted=False)
    assert len(of(VoteRequest, host.tick(10))) == 2
    host.core.connection(1, closed=False)
    deliver_vote(host, 3, pre=True, granted=False)
    assert of(VoteRequest, host.tick(200)) == []


def test_pre_vote_rejected_with_higher_term_is_retried_quickly() -> None:
    """After the leader disconnects, a rejection from term 4 causes a pre-vote for term 5 within 20 ms."""
    host = follower(1, term=1, replica=2)
    host.heartbeat(sender=1)
    host.core.connection(1, closed=True)
    host.drain()
    deliver_vote(host, 3, pre=True, granted=False, term=4)
    assert [request.term for request in of(VoteRequest, host.tick(20), to=3)] == [5]


def test_late_pre_vote_rejection_does_not_end_candidacy() -> None:
    """A replica wins the pre-vote with three of five voters. It remains a candidate when a rejection arrives later."""
    host = Host(2, Configuration((1, 2, 3, 4, 5)))
    host.heartbeat(sender=1, term=1)
    host.persist()
    host.core.connection(1, closed=True)
    host.drain()
    for voter in (3, 4):
        deliver_vote(host, voter, pre=True, term=2)
    assert host.role is Role.CANDIDATE
    deliver_vote(host, 5, pre=True, granted=False, term=1)
    host.tick(100)
    assert (host.role, host.term) == (Role.CANDIDATE, 2)


def test_split_vote_is_retried_quickly_after_leader_disconnects() -> None:
    """The two survivors split the vote, and the dead leader cannot break the tie. A new pre-vote starts within 20
    ms.
    """
    host = follower(1, term=1, replica=2)
    host.heartbeat(sender=1)
    host.core.connection(1, closed=True)
    host.drain()
    deliver_vote(host, 3, pre=True)
    host.persist()
    assert (host.role, host.term) == (Role.CANDIDATE, 2)
    deliver_vote(host, 3, pre=False, granted=False)
    assert host.role is Role.FOLLOWER
    assert [(request.term, request.pre) for request in of(VoteRequest, host.tick(20), to=3)] == [(3, True)]


def test_split_vote_among_connected_voters_waits_for_the_timeout() -> None:
    """A candidate with one rejection keeps waiting, because the third voter is connected and may still respond."""
    host = follower(1, term=1, replica=2)
    host.tick(600)
    deliver_vote(host, 3, pre=True)
    host.persist()
    deliver_vote(host, 3, pre=False, granted=False)
    assert host.role is Role.CANDIDATE
    assert of(VoteRequest, host.tick(200)) == []


def fast_failover_candidate(replica: int) -> Host:
    """A follower that has lost its leader, replica 1, and has begun its pre-vote."""
    host = follower(1, term=1, replica=replica)
    host.heartbeat(sender=1)
    host.core.connection(1, closed=True)
    host.drain()
    host.tick(30)
    assert host.role is Role.PRE_CANDIDATE
    return host


def test_fast_failover_candidate_rejects_rival_pre_vote() -> None:
    """A candidate whose leader disconnected rejects a rival's pre-vote until its own election has failed."""
    host = fast_failover_candidate(2)
    deliver_vote(host, 3, pre=True)
    host.persist()
    assert not only(VoteResponse, request_vote(host, sender=3, term=3, pre=True, last=(1, 1))).granted
    deliver_vote(host, 3, pre=False, granted=False)
    assert only(VoteResponse, request_vote(host, sender=3, term=3, pre=True, last=(1, 1))).granted


def test_preferred_replica_wins_concurrent_fast_failover() -> None:
    """Replicas 2 and 3 grant each other's pre-votes. Replica 2 becomes a candidate, and replica 3 yields."""
    second, third = fast_failover_candidate(2), fast_failover_candidate(3)
    for host, rival in ((second, 3), (third, 2)):
        assert only(VoteResponse, request_vote(host, sender=rival, term=2, pre=True, last=(1, 1))).granted
        deliver_vote(host, rival, pre=True)
    assert (second.role, third.role) == (Role.CANDIDATE, Role.FOLLOWER)
    assert of(VoteRequest, third.tick(50)) != [], "replica 3 must campaign again if replica 2 sends nothing"


def test_a_voter_whose_log_grew_after_its_pre_vote_campaigns_soon() -> None:
    """A late entry puts the voter ahead of the candidate that it supported. The voter denies the real vote and
    campaigns within 50 ms.
    """
    host = follower(1, term=1, replica=3)
    host.heartbeat(sender=1)
    host.core.connection(1, closed=True)
    assert only(VoteResponse, request_vote(host, sender=2, term=2, pre=True, last=(1, 1))).granted
    host.append(entry(1, 2), after=(1, 1), sender=1)
    request_vote(host, sender=2, term=2, last=(1, 1))
    assert not only(VoteResponse, host.persist()).granted
    assert {request.term for request in of(VoteRequest, host.tick(50))} == {3}


def test_closed_connection_hint_elects_leader_within_30_ms() -> None:
    """The leader dies. Replica 2 is elected within 30 ms after both followers see the connection close."""
    cluster = Cluster.of_size(3)
    assert cluster.elect().replica == 1
    cluster.down.add(1)
    cluster.hosts[2].core.connection(1, closed=True)
    cluster.settle()
    assert cluster.leaders() == []  # Replica 3 still trusts the old leader and rejected the pre-vote.
    cluster.hosts[3].core.connection(1, closed=True)
    cluster.run(30)
    assert [host.replica for host in cluster.leaders()] == [2]


# --- voter order, timers and incarnations ---------------------------------------------------------------------------


@pytest.mark.parametrize(("replica", "expected_ms"), [(1, 300), (2, 450), (3, 600)])
def test_preferred_replicas_campaign_first(replica: int, expected_ms: int) -> None:
    host = Host(replica)
    assert of(VoteRequest, host.tick(expected_ms - 10)) == []
    assert len(of(VoteRequest, host.tick(10))) == 2


def test_one_tick_never_counts_more_than_an_election_timeout() -> None:
    host = Host(3)
    host.core.tick(60_000)
    host.core.tick(-5)
    assert host.drain() == []


def test_messages_from_earlier_incarnation_are_dropped() -> None:
    """After a message from a peer's incarnation 5, a pre-vote from incarnation 4 does not count (C4 incarnations)."""
    host = follower(1, term=1, replica=1)
    host.tick(300)
    host.step(host.message(VoteResponse, sender=2, term=1, incarnation=5, pre=True, granted=False))
    host.step(host.message(VoteResponse, sender=2, term=2, incarnation=4, pre=True, granted=True))
    assert host.role is Role.PRE_CANDIDATE
    assert host.core.dropped == {"earlier_incarnation": 1}


def test_messages_carry_sender_incarnation() -> None:
    disk = Disk(HardState(1), list(log_of(1)), incarnation=6)
    host = Host(1, disk=disk)
    assert {message.incarnation for message in host.tick(300)} == {7}


def test_responses_waiting_for_disk_are_limited() -> None:
    """Ten vote responses wait for a write, and the limit is three. Seven are dropped and three are sent."""
    host = follower(1, term=1, config=RaftConfig(held_messages_max=3))
    for _ in range(10):
        request_vote(host, sender=1, term=2)
    assert host.core.dropped == {"held_messages_full": 7}
    assert len(of(VoteResponse, host.persist())) == 3


@pytest.mark.parametrize(
    ("values", "count"),
    [
        ({}, 0),
        ({"heartbeat_ms": 300}, 1),
        ({"heartbeat_ms": 0, "append_bytes_max": -1, "nudge_ms": 1.5}, 3),
        ({"append_bytes_max": 32 * 1024 * 1024}, 1),
        ({"hint_retry_ms_min": 30, "probe_bytes_max": 5 * 1024 * 1024}, 2),
    ],
)
def test_config_validation_reports_all_problems(values: dict, count: int) -> None:
    problems = RaftConfig(**values).validate()
    assert len(problems) == count
    for name in values:
        assert count == 0 or any(name in problem for problem in problems)
