"""Tests for figures 2 and 13 of the Raft paper (extended version, 2014).

They cover the rules that the per-section tests omit, and sections 3.8, 6.2 and 10.2.2 of the dissertation ("Consensus:
Bridging Theory and Practice", Ongaro, 2014).
"""

import pytest

from paramserver.consensus.core.errors import NotLeader
from paramserver.consensus.core.interface import Configuration, Role
from paramserver.consensus.core.raft import RaftConfig
from tests.unit.consensus.core.harness import (
    AppendRequest,
    AppendResponse,
    Cluster,
    HeartbeatResponse,
    Host,
    VoteRequest,
    VoteResponse,
    entry,
    follower,
    leader,
    log_of,
    meta,
    of,
    offer,
    only,
)


def request_vote(host: Host, *, sender: int = 1, term: int = 2, last: tuple[int, int] = (1, 1)) -> list[VoteResponse]:
    """Request a vote for a log that ends at `last` (term, index). Return the responses sent before any disk write."""
    request = host.message(VoteRequest, sender=sender, term=term, pre=False, last_term=last[0], last_index=last[1])
    return of(VoteResponse, host.step(request))


# --- figure 2, persistent state: "updated on stable storage before responding to RPCs" --------------------------------


def test_figure_2_vote_is_durable_before_the_response() -> None:
    """A follower grants its vote only after persisting it. After a restart, it rejects a second candidate."""
    host = follower(1)
    assert request_vote(host) == []
    assert only(VoteResponse, host.persist()).granted
    host.start()
    request_vote(host, sender=3)
    assert not only(VoteResponse, host.persist() + host.sent).granted


def test_figure_2_log_is_durable_before_the_response() -> None:
    """A follower acknowledges entry 2 only after persisting it, and still has the entry after a restart."""
    host = follower(1)
    (response,) = of(AppendResponse, host.append(entry(1, 2), after=(1, 1)))
    assert response.match_index == 1, "the immediate response must cover only durable entries"
    assert only(AppendResponse, host.persist()).match_index == 2
    host.start()
    assert host.terms() == [1, 1]


# --- figure 2, volatile state -----------------------------------------------------------------------------------------


def test_figure_2_next_index_starts_after_the_log_and_match_index_at_zero() -> None:
    """A new leader with three entries sends from index 4, and commits nothing until a follower responds.

    "For each server, index of the next log entry to send to that server (initialized to leader last log index + 1);
    index of highest log entry known to be replicated (initialized to 0)."
    """
    cluster = Cluster.of_size(3)
    old = cluster.elect()
    for host in cluster.up():
        assert host.core.status().commit_index == 1
    old.propose(b"x")
    cluster.settle()
    host = follower(1, 1, 1, replica=1)
    host.lead()
    host.tick(50)
    assert host.core.status().commit_index == 0, "acknowledgements from an earlier term must not count"
    requests = of(AppendRequest, leader_messages(1, 1, 1))
    assert [(request.to, request.previous_index, request.previous_term) for request in requests] == [
        (2, 3, 1),
        (3, 3, 1),
    ]


def leader_messages(*terms: int) -> list[object]:
    """Return the messages that a replica sends when it wins an election."""
    host = follower(*terms, replica=1)
    while host.role is Role.FOLLOWER:
        host.tick(10)
    for pre in (True, False):
        host.persist()
        sent = host.step(host.message(VoteResponse, sender=2, term=host.term + pre, pre=pre, granted=True))
    assert host.role is Role.LEADER
    return list(sent)


# --- figure 2, AppendEntries and RequestVote --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("entries", "leader_commit", "commit"),
    [(1, 9, 2), (1, 1, 1), (0, 9, 1), (3, 3, 3)],
    ids=["more", "less", "none", "within"],
)
def test_figure_2_append_5_commit_stops_at_the_last_new_entry(entries: int, leader_commit: int, commit: int) -> None:
    """A follower with four entries commits only up to the end of the request, because later entries are unverified.

    "If leaderCommit > commitIndex, set commitIndex = min(leaderCommit, index of last new entry)."
    """
    host = follower(1, 1, 1, 1)
    host.append(*log_of(1, 1, 1, 1)[1 : 1 + entries], after=(1, 1), commit=leader_commit)
    host.persist()
    assert host.core.status().commit_index == commit


def test_figure_2_append_5_commit_index_never_decreases() -> None:
    host = follower(1, 1, 1)
    host.append(after=(1, 3), commit=3)
    host.append(after=(1, 3), commit=1)
    assert host.core.status().commit_index == 3


def test_figure_2_vote_1_stale_candidate_is_rejected_with_the_current_term() -> None:
    """A follower in term 4 rejects a candidate of term 3, and its response carries term 4.

    "Reply false if term < currentTerm", with "currentTerm, for candidate to update itself".
    """
    host = follower(1, term=4)
    (response,) = request_vote(host, term=3, last=(3, 9))
    assert (response.granted, response.term) == (False, 4)


def test_figure_2_vote_2_the_same_candidate_gets_its_vote_again() -> None:
    """A repeated vote request is granted again, because the first response may have been lost.

    "votedFor is null or candidateId".
    """
    host = follower(1)
    for _ in range(2):
        sent = request_vote(host)
        assert only(VoteResponse, [*sent, *host.persist()]).granted


# --- figure 2, rules for servers --------------------------------------------------------------------------------------


def test_figure_2_followers_granting_a_vote_resets_the_election_timer() -> None:
    """A follower votes shortly before its timeout, and then waits another full timeout before it campaigns.

    "If election timeout elapses without receiving AppendEntries RPC from current leader or granting vote to candidate:
    convert to candidate."
    """
    host = follower(1, replica=1)
    host.tick(280)
    request_vote(host, sender=3)
    host.persist()
    host.tick(280)
    assert host.role is Role.FOLLOWER
    host.tick(1000)
    assert host.role is not Role.FOLLOWER


def test_figure_2_candidates_a_timeout_starts_a_new_election() -> None:
    """A candidate wins every pre-vote (dissertation 9.6) but gets no votes. Each retry increments its term.

    "If election timeout elapses: start new election."
    """
    host = follower(1, replica=1)
    terms: list[int] = []
    for _ in range(40):
        host.tick(50)
        host.persist()
        if host.role is Role.PRE_CANDIDATE:
            host.step(host.message(VoteResponse, sender=2, term=host.term + 1, pre=True, granted=True))
            host.persist()
        terms.append(host.term)
    assert sorted(set(terms)) == list(range(min(terms), max(terms) + 1))
    assert max(terms) > 3


def test_figure_2_leaders_respond_after_the_entry_was_applied() -> None:
    """The core passes a proposed entry to the state machine only after a majority has stored it.

    "If command received from client: append entry to local log, respond after entry applied to state machine."
    """
    host = leader(1)
    host.propose(b"x")
    host.persist()
    assert [log_entry.payload for log_entry in host.applied if log_entry.payload == b"x"] == []
    host.match(2, 3)
    assert [log_entry.payload for log_entry in host.applied][-1] == b"x"


def test_figure_2_leaders_send_from_next_index_and_back_off_on_rejection() -> None:
    """After a rejection, the leader retries from an earlier index. After a match at 4, it sends only entry 5.

    "If last log index >= nextIndex for a follower: send AppendEntries with log entries starting at nextIndex; if
    successful: update nextIndex and matchIndex; if it fails because of log inconsistency: decrement nextIndex and
    retry."
    """
    host = leader(1, 1, 1)
    refusal = host.message(AppendResponse, sender=2, rejected=True, match_index=0, last_index=1, conflict_index=2)
    again = only(AppendRequest, host.step(refusal), to=2)
    assert again.previous_index < 3
    host.match(2, 4)
    follows = only(AppendRequest, host.propose(b"x"), to=2)
    assert (follows.previous_index, [log_entry.index for log_entry in follows.entries]) == (4, [5])


# --- 5.6 --------------------------------------------------------------------------------------------------------------


def test_5_6_heartbeat_interval_must_be_below_the_election_timeout() -> None:
    """Validation rejects equal values, and the defaults allow at least three heartbeats per timeout.

    "broadcastTime << electionTimeout << MTBF".
    """
    (problem,) = RaftConfig(heartbeat_ms=300, election_timeout_ms=300).validate()
    assert "heartbeat_ms (300) must be below election_timeout_ms (300)" in problem
    standard = RaftConfig()
    assert standard.validate() == []
    assert 3 * standard.heartbeat_ms <= standard.election_timeout_ms


# --- figure 13, InstallSnapshot ---------------------------------------------------------------------------------------


def test_figure_13_1_snapshot_from_a_stale_leader_is_dropped() -> None:
    """A follower in term 4 drops a snapshot from term 3. Its next heartbeat response carries the current term.

    "Reply immediately if term < currentTerm."
    """
    host = follower(1, term=4)
    host.step(offer(host, meta(8, 3), term=3))
    assert (host.terms(), host.core.status().snapshot_index, host.writing) == ([1], 0, [])
    assert host.core.dropped["earlier_term"] == 1
    assert only(HeartbeatResponse, host.heartbeat(term=3)).term == 4


def test_figure_13_5_snapshot_older_than_the_commit_index_is_ignored() -> None:
    """A follower that has committed index 3 is offered a snapshot at index 2. It writes nothing and keeps its log."""
    host = follower(1, 1, 1, commit=3)
    host.drain()
    host.step(offer(host, meta(2, 1)))
    assert host.writing == []
    assert (host.terms(), host.core.status().commit_index) == ([1, 1, 1], 3)


def test_figure_13_7_log_that_conflicts_with_the_snapshot_is_discarded() -> None:
    """The follower's entry at the snapshot's last index has a different term, so no entry is kept.

    "Discard the entire log".
    """
    host = follower(1, 2, 2, 2, term=5)
    host.step(offer(host, meta(3, 3), term=5))
    host.persist()
    assert (host.terms(), host.core.status().last_index) == ([], 3)


def test_figure_13_8_the_snapshots_configuration_is_loaded() -> None:
    """A follower that installs a snapshot adopts the snapshot's voters and applied index.

    "Reset state machine using snapshot contents (and load snapshot's cluster configuration)."
    """
    host = follower(1)
    host.step(offer(host, meta(5, 1, Configuration((2, 1)))))
    host.persist()
    assert host.core.configuration.voters == (2, 1)
    assert host.core.status().applied_index == 5


# --- dissertation -----------------------------------------------------------------------------------------------------


def test_dissertation_3_8_entries_are_applied_again_after_a_restart() -> None:
    """The commit and applied indexes are volatile. After a restart, all replicas reapply the same entries in order."""
    cluster = Cluster.of_size(3)
    host = cluster.elect()
    for payload in (b"a", b"b", b"c"):
        host.propose(payload)
    cluster.settle()
    before = [log_entry.payload for log_entry in host.applied]
    for each in cluster.up():
        each.start()
    cluster.run(2000)
    for each in cluster.up():
        assert [log_entry.payload for log_entry in each.applied][: len(before)] == before


def test_dissertation_6_2_follower_rejects_a_proposal_and_names_the_leader() -> None:
    """A follower raises `NotLeader`. After a heartbeat, the error names the leader.

    "If the client's first choice is not the leader, that server will reject the client's request and supply information
    about the most recent leader it has heard from" (the paper's section 8).
    """
    host = follower(1)
    with pytest.raises(NotLeader) as unknown:
        host.core.propose(b"x", 1)
    assert unknown.value.leader == 0
    host.heartbeat(sender=3)
    with pytest.raises(NotLeader) as known:
        host.core.propose(b"x", 1)
    assert known.value.leader == 3


def test_dissertation_10_2_2_leader_batches_proposals() -> None:
    """Three commands that are proposed together are sent in one request and stored in one write."""
    host = leader(1)
    for peer in (2, 3):
        host.match(peer, 2)
    request = only(AppendRequest, host.propose(b"a", b"b", b"c"), to=2)
    assert [log_entry.payload for log_entry in request.entries] == [b"a", b"b", b"c"]
    assert len(host.writing) == 1


def test_dissertation_10_2_2_leader_pipelines_append_requests() -> None:
    """The leader sends three consecutive requests without waiting for an acknowledgement."""
    host = leader(1)
    for peer in (2, 3):
        host.match(peer, 2)
    host.sent.clear()
    for payload in (b"a", b"b", b"c"):
        host.propose(payload)
    sent = of(AppendRequest, host.sent, to=2)
    assert [(request.previous_index, len(request.entries)) for request in sent] == [(2, 1), (3, 1), (4, 1)]
