"""Log replication at the leader: flow control, conflicts, lost requests, peer restarts and commit rules."""

import pytest

from paramserver.consensus.core.errors import Busy, InvariantViolated, NotLeader
from paramserver.consensus.core.interface import Configuration, EntryKind, ReadRequest, Role
from paramserver.consensus.core.raft import RaftConfig
from tests.protocols import raft_only
from tests.unit.consensus.core.harness import (
    AppendRequest,
    AppendResponse,
    Cluster,
    Heartbeat,
    HeartbeatResponse,
    Host,
    VoteRequest,
    VoteResponse,
    entry,
    follower,
    leader,
    meta,
    of,
)

pytestmark = pytest.mark.usefixtures("scripted_protocol")


def reject(host: Host, sender: int, *, index: int, term: int = 0, incarnation: int = 1) -> list[AppendRequest]:
    """Deliver an append rejection from `sender`, and return the requests that the leader sends back."""
    response = host.message(
        AppendResponse,
        sender=sender,
        incarnation=incarnation,
        rejected=True,
        match_index=0,
        conflict_index=index,
        conflict_term=term,
    )
    return of(AppendRequest, host.step(response), to=sender)


def indexes(requests: list[AppendRequest]) -> list[list[int]]:
    return [[log_entry.index for log_entry in request.entries] for request in requests]


def replicating_leader(*terms: int, **rest) -> Host:  # type: ignore[no-untyped-def]
    """Return a leader whose peers hold its entire log, including the no-op."""
    host = leader(*terms, **rest)
    for peer in (2, 3):
        host.match(peer, host.core.status().last_index)
    host.sent.clear()
    return host


# --- requests -------------------------------------------------------------------------------------------------------


@raft_only
def test_new_leader_heartbeats_and_probes_with_its_no_op() -> None:
    """On winning, a leader sends heartbeats to both peers and probes with an append that holds only its no-op."""
    host = follower(1, 1, replica=1)
    host.tick(300)
    for pre in (True, False):
        sent = host.step(host.message(VoteResponse, sender=2, term=2, pre=pre, granted=True)) + host.persist()
        if not pre:
            assert {heartbeat.to for heartbeat in of(Heartbeat, sent)} == {2, 3}
            (request,) = of(AppendRequest, sent, to=2)
            assert (request.previous_index, request.previous_term) == (2, 1)
            assert [log_entry.kind for log_entry in request.entries] == [EntryKind.NOOP]


def test_leader_sends_entries_in_parallel_with_local_write() -> None:
    host = replicating_leader(1)
    sent = host.propose(b"a")
    assert len(host.writing) == 1
    assert {request.to for request in of(AppendRequest, sent)} == {2, 3}


def test_simultaneous_proposals_share_one_append() -> None:
    host = replicating_leader(1)
    assert indexes(of(AppendRequest, host.propose(b"a", b"b", b"c"), to=2)) == [[3, 4, 5]]


def test_requests_are_pipelined() -> None:
    host = replicating_leader(1)
    for payload in (b"a", b"b", b"c"):
        host.propose(payload)
    requests = of(AppendRequest, host.sent, to=2)
    assert [(request.previous_index, len(request.entries)) for request in requests] == [(2, 1), (3, 1), (4, 1)]


def test_appends_respect_byte_limit_and_oversized_entry_is_sent_alone() -> None:
    host = replicating_leader(1, config=RaftConfig(append_bytes_max=100, probe_bytes_max=100))
    sent = host.propose(bytes(60), bytes(60), bytes(30), bytes(500), bytes(1))
    assert indexes(of(AppendRequest, sent, to=2)) == [[3], [4, 5], [6], [7]]


def test_inflight_window_limits_message_count() -> None:
    """With a window of two messages, the leader sends the remaining entries only after an acknowledgement."""
    host = replicating_leader(1, config=RaftConfig(inflight_messages_max=2))
    for _ in range(5):
        host.propose(b"x")
    assert indexes(of(AppendRequest, host.sent, to=2)) == [[3], [4]]
    assert indexes(of(AppendRequest, host.match(2, 3), to=2)) == [[5, 6, 7]]
    assert indexes(of(AppendRequest, host.match(2, 4), to=2)) == []


def test_inflight_window_limits_bytes() -> None:
    """Two 60-byte entries fill a 100-byte window. The next two are sent after an acknowledgement."""
    config = RaftConfig(inflight_bytes_max=100, append_bytes_max=100, probe_bytes_max=0)
    host = replicating_leader(1, config=config)
    for _ in range(4):
        host.propose(bytes(60))
    assert indexes(of(AppendRequest, host.sent, to=2)) == [[3], [4]]
    assert indexes(of(AppendRequest, host.match(2, 4), to=2)) == [[5], [6]]


def test_partial_acknowledgement_does_not_resend_inflight_entries() -> None:
    """A peer acknowledges the first of three entries in flight. The leader resends none of them
    (bug: resend_in_flight).
    """
    host = replicating_leader(1)
    for payload in (b"a", b"b", b"c"):
        host.propose(payload)
    host.sent.clear()
    host.match(2, 3)
    host.tick(60)
    host.step(host.message(HeartbeatResponse, sender=2, round=9, match_index=3))
    host.propose(b"d")
    assert indexes(of(AppendRequest, host.sent, to=2)) == [[6]]


def test_leader_sends_empty_append_to_silent_peer() -> None:
    """After 150 ms without an acknowledgement, the leader checks for lost entries with an empty append at its last
    index.
    """
    host = replicating_leader(1)
    host.propose(b"a")
    host.propose(b"b")
    (empty_append,) = of(AppendRequest, host.tick(150), to=2)
    assert (empty_append.previous_index, empty_append.entries) == (4, ())
    # The leader resends the lost entries from the peer's conflict index.
    assert indexes(reject(host, 2, index=3)) == [[3, 4]]


def test_leader_sends_empty_append_after_reconnection() -> None:
    host = replicating_leader(1)
    host.propose(b"a")
    host.core.connection(2, closed=False)
    (empty_append,) = of(AppendRequest, host.drain(), to=2)
    assert (empty_append.previous_index, empty_append.entries) == (3, ())


def test_repeated_rejections_of_one_gap_cause_one_resend() -> None:
    host = replicating_leader(1)
    for payload in (b"a", b"b", b"c"):
        host.propose(payload)
    assert indexes(reject(host, 2, index=3)) == [[3, 4, 5]]
    assert reject(host, 2, index=3) == []
    assert reject(host, 2, index=3) == []


def test_rejection_below_match_index_is_ignored() -> None:
    host = replicating_leader(1)
    host.propose(b"a")
    host.match(2, 3)
    assert reject(host, 2, index=2) == []
    assert host.core.status().match[2] == 3


def test_lost_probe_is_repeated_after_heartbeat_response() -> None:
    host = leader(1)
    assert of(AppendRequest, host.tick(60)) == []
    sent = host.step(host.message(HeartbeatResponse, sender=2, round=1, match_index=0))
    assert indexes(of(AppendRequest, sent, to=2)) == [[2]]


def test_probe_omits_entries_above_probe_size_limit() -> None:
    host = replicating_leader(1, config=RaftConfig(probe_bytes_max=10))
    host.propose(bytes(100))
    (probe,) = reject(host, 2, index=3)
    assert (probe.previous_index, probe.entries) == (2, ())
    assert indexes(of(AppendRequest, host.match(2, 2), to=2)) == [[3]]


# --- conflicts ------------------------------------------------------------------------------------------------------


def test_leader_skips_entire_conflicting_term() -> None:
    """After a rejection, the leader uses the conflict term to probe directly at the last entry that can match."""
    host = leader(1, 1, 1, 4, 4, 5, 5)
    # The peer has terms 1 1 1 2 2 2 2. The leader has no entry of term 2.
    (probe,) = reject(host, 2, index=4, term=2)
    assert (probe.previous_index, probe.previous_term) == (3, 1)
    # The peer has terms 1 1 1 4 4 4 4. The leader shares its first two entries of term 4.
    (probe,) = reject(host, 3, index=4, term=4)
    assert (probe.previous_index, probe.previous_term) == (5, 4)


def test_short_log_is_resumed_at_its_end() -> None:
    host = leader(1, 1, 1, 4, 4)
    (probe,) = reject(host, 2, index=3)
    assert (probe.previous_index, probe.previous_term) == (2, 1)


@pytest.mark.parametrize(
    "theirs",
    [
        (),
        (1,),
        (1, 1, 1, 1),
        (1, 1, 1, 2, 2, 2, 2, 2),
        (1, 1, 1, 3, 3),
        (1, 1, 2, 2, 3, 3, 3, 3, 3),
        (2, 2, 2, 2),
        (1, 1, 1, 4, 4, 4, 4, 4, 4, 4, 4),
    ],
)
def test_divergent_follower_log_converges_to_leader(theirs: tuple[int, ...]) -> None:
    """A follower starts with a log like those in figure 7 of the Raft paper. It adopts and applies the leader's log."""
    ours = (1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
    one, two, three = (follower(*log, replica=k, term=8) for k, log in ((1, ours), (2, theirs), (3, ours)))
    cluster = Cluster(one, two, three)
    cluster.elect().propose(b"x")
    cluster.run(100)
    assert one.role is Role.LEADER
    assert two.terms() == one.terms()
    assert [log_entry.index for log_entry in two.applied] == list(range(1, 13))


# --- responses that must not count ----------------------------------------------------------------------------------


def test_late_acknowledgement_of_an_earlier_term_does_not_count() -> None:
    """The acknowledgement refers to another leader's log, so the match index stays 0 (bug: late_acknowledgement)."""
    host = leader(1, 1)
    host.match(2, 3, term=host.term - 1)
    assert host.core.status().match[2] == 0
    assert host.core.status().commit_index == 0


def test_late_append_of_an_earlier_term_commits_nothing() -> None:
    """A leader is elected again, and a request of its earlier term arrives late. The response has the new term, but the
    follower's entry 2 is not the leader's (bug: earlier_term_append_acknowledged).
    """
    host = leader(1, term=2)
    peer = follower(1, 2, term=host.term)
    (response,) = peer.append(entry(1, 1, b"1.1"), term=1)
    host.step(response)
    assert response.term == host.term
    assert (host.core.status().match[2], host.core.status().commit_index) == (0, 0)


def test_match_beyond_the_log_is_dropped() -> None:
    host = leader(1)
    host.match(2, 50)
    assert host.core.dropped["match_beyond_log"] == 1


def test_peer_restart_resets_match_index() -> None:
    """A new incarnation resets the peer's match index, and responses from the old one are ignored (C4 incarnations)."""
    host = replicating_leader(1)
    host.propose(b"a")
    assert host.core.status().match[2] == 2
    host.step(host.message(HeartbeatResponse, sender=2, incarnation=2, round=1, match_index=0))
    assert host.core.status().match[2] == 0
    host.match(2, 3, incarnation=1)
    assert host.core.status().match[2] == 0
    host.match(2, 3, incarnation=2)
    assert host.core.status().match[2] == 3


def test_learner_receives_entries_but_does_not_count_for_commit() -> None:
    """The learner's acknowledgement commits nothing, while a voter's commits index 2. The next proposal is also sent
    to the learner.
    """
    configuration = Configuration((1, 2, 3), (4,))
    host = follower(1, replica=1, configuration=configuration).lead()
    host.match(4, 2)
    assert host.core.status().commit_index == 0
    host.match(2, 2)
    assert host.core.status().commit_index == 2
    assert of(AppendRequest, host.propose(b"x"), to=4)


# --- commit ---------------------------------------------------------------------------------------------------------


def test_leader_counts_itself_only_when_its_own_write_is_durable() -> None:
    host = replicating_leader(1)
    host.propose(b"a")
    host.match(2, 3)
    assert host.core.status().commit_index == 2
    host.persist()
    assert host.core.status().commit_index == 3


def test_leader_commits_before_local_write_but_applies_after() -> None:
    """Both followers acknowledge an entry that the leader is still writing. It commits, but is applied only once
    written.
    """
    host = replicating_leader(1)
    host.propose(b"a")
    host.match(2, 3)
    host.match(3, 3)
    assert host.core.status().commit_index == 3
    assert [log_entry.index for log_entry in host.applied] == [1, 2]
    host.persist()
    assert [log_entry.index for log_entry in host.applied] == [1, 2, 3]


def test_commit_is_announced_at_once_to_peers_with_nothing_in_flight() -> None:
    """Each peer gets one empty append with the new commit index as soon as it has acknowledged all entries."""
    host = replicating_leader(1)
    host.propose(b"a")
    host.persist()
    sent = host.match(2, 3)
    (announcement,) = of(AppendRequest, sent)
    assert (announcement.to, announcement.commit, announcement.entries) == (2, 3, ())
    (announcement,) = of(AppendRequest, host.match(3, 3))
    assert (announcement.to, announcement.commit) == (3, 3)
    assert of(AppendRequest, host.match(3, 3)) == []


def test_commit_announcement_waits_for_next_append_or_timer() -> None:
    """With `announce_ms=20`, the commit index is sent with the next entries, or separately after 20 ms."""
    host = replicating_leader(1, config=RaftConfig(announce_ms=20))
    host.propose(b"a")
    host.persist()
    assert of(AppendRequest, host.match(2, 3) + host.match(3, 3)) == []
    (request,) = of(AppendRequest, host.propose(b"b"), to=2)
    assert (request.commit, len(request.entries)) == (3, 1)
    host.persist()
    host.match(2, 4)
    assert of(AppendRequest, host.tick(10)) == []
    (announcement,) = of(AppendRequest, host.tick(10))
    assert (announcement.to, announcement.commit, announcement.entries) == (2, 4, ())
    assert of(AppendRequest, host.tick(20)) == []


def announcements_of_a_commit(host: Host, payload: bytes = b"a", then_ms: int = 20) -> int:
    (request,) = of(AppendRequest, host.propose(payload), to=2)
    host.persist()
    host.match(2, request.entries[-1].index)
    return len(of(AppendRequest, host.tick(then_ms), to=2))


def leader_in_a_streak() -> Host:
    host = replicating_leader(1, config=RaftConfig(announce_ms=1))
    assert [announcements_of_a_commit(host) for _ in range(20)] == [1] * 16 + [0] * 4
    return host


def test_steady_proposals_suppress_separate_commit_announcements() -> None:
    """After 16 commits, the leader sends the commit index only with new entries, even 140 ms apart. When proposals
    pause, it announces the last commit and resumes prompt announcements.
    """
    host = leader_in_a_streak()
    assert [announcements_of_a_commit(host, then_ms=140) for _ in range(4)] == [0] * 4
    assert len(of(AppendRequest, host.tick(110), to=2)) == 1
    assert [announcements_of_a_commit(host) for _ in range(16)] == [1] * 16


def test_a_follower_with_a_reader_learns_of_commits_promptly() -> None:
    host = leader_in_a_streak()
    host.core.step(ReadRequest(sender=2, to=1, term=host.core.status().term, incarnation=1, token=7))
    assert [announcements_of_a_commit(host) for _ in range(17)] == [1] * 16 + [0]


def test_a_large_commit_is_announced_promptly_so_that_a_failover_need_not_apply_it() -> None:
    host = leader_in_a_streak()
    assert [announcements_of_a_commit(host, bytes(size)) for size in (3 << 20, 1)] == [1, 0]


def next_heartbeat_recipients(host: Host) -> set[int]:
    """Advance one heartbeat interval, and return the peers that were sent a heartbeat."""
    return {heartbeat.to for heartbeat in of(Heartbeat, host.tick(host.config.heartbeat_ms))}


def confirmed_leader(config: RaftConfig | None = None) -> Host:
    """Return a leader whose peers hold its entire log and have responded to a heartbeat."""
    host = replicating_leader(1, config=config)
    assert next_heartbeat_recipients(host) == {2, 3}
    for peer in (2, 3):
        host.step(host.message(HeartbeatResponse, sender=peer, round=2, match_index=host.core.status().last_index))
    return host


def test_acknowledged_append_replaces_next_heartbeat() -> None:
    """A peer that acknowledged an entry sent in this interval is skipped for one heartbeat."""
    host = confirmed_leader()
    host.propose(b"a")
    host.match(2, host.core.status().last_index)
    assert next_heartbeat_recipients(host) == {3}
    assert next_heartbeat_recipients(host) == {2, 3}, "heartbeats must resume after an idle interval"


def test_heartbeat_is_not_skipped_when_election_timeout_is_short() -> None:
    host = confirmed_leader(RaftConfig(heartbeat_ms=150, election_timeout_ms=300))
    host.propose(b"a")
    for peer in (2, 3):
        host.match(peer, host.core.status().last_index)
    assert next_heartbeat_recipients(host) == {2, 3}, "a skipped heartbeat could cause an election timeout"


def test_late_acknowledgement_does_not_replace_heartbeat() -> None:
    """A peer acknowledges an entry sent before the last heartbeat. It still gets the next heartbeat."""
    host = confirmed_leader()
    host.propose(b"a")
    assert next_heartbeat_recipients(host) == {2, 3}
    host.match(2, host.core.status().last_index)
    assert next_heartbeat_recipients(host) == {2, 3}


@pytest.mark.parametrize("cause", ["connection", "pre-vote"])
def test_peer_that_suspects_leader_gets_heartbeats_until_it_responds(cause: str) -> None:
    """After a peer disconnects or requests a pre-vote, appends replace none of its heartbeats until it responds to
    one.
    """
    host = confirmed_leader()
    if cause == "connection":
        host.core.connection(2, closed=True)
    else:
        term = host.core.status().term + 1
        host.step(host.message(VoteRequest, sender=2, term=term, pre=True, last_index=0, last_term=0))
    for number in range(2):
        host.propose(b"%d" % number)
        for peer in (2, 3):
            host.match(peer, host.core.status().last_index)
        assert next_heartbeat_recipients(host) == {2}
    host.step(host.message(HeartbeatResponse, sender=2, round=4, match_index=host.core.status().last_index))
    host.propose(b"more")
    host.match(2, host.core.status().last_index)
    assert next_heartbeat_recipients(host) == {3}


def test_heartbeat_is_not_skipped_while_read_is_pending() -> None:
    """Both followers have just acknowledged an append, but a read awaits confirmation. The next heartbeat still goes
    to both.
    """
    host = confirmed_leader()
    host.core.read(7)
    host.drain()
    host.propose(b"a")
    for peer in (2, 3):
        host.match(peer, host.core.status().last_index)
    assert next_heartbeat_recipients(host) == {2, 3}


def test_heartbeat_commit_index_is_capped_at_peer_match_index() -> None:
    host = leader(1)
    host.match(2, 2)
    assert {heartbeat.to: heartbeat.commit for heartbeat in of(Heartbeat, host.tick(50))} == {2: 2, 3: 0}


def test_commit_frees_room_under_uncommitted_limit() -> None:
    """Proposals above the 100-byte limit raise Busy. After a commit, the leader accepts another 100 bytes."""
    host = replicating_leader(1, config=RaftConfig(uncommitted_bytes_max=100))
    host.propose(bytes(500))  # A single entry may exceed the limit.
    with pytest.raises(Busy) as caught:
        host.propose(b"x")
    assert (caught.value.uncommitted_bytes, caught.value.uncommitted_bytes_max) == (500, 100)
    host.persist()
    host.match(2, 3)
    host.propose(bytes(60), bytes(40))
    with pytest.raises(Busy):
        host.propose(b"x")


def test_uncommitted_bytes_of_earlier_terms_count_too() -> None:
    """A new leader raises Busy until the entries that it inherited are committed (bug: follower_memory_unbounded)."""
    host = follower(1, 1, replica=1, config=RaftConfig(uncommitted_bytes_max=8)).lead()
    with pytest.raises(Busy):
        host.propose(bytes(3))
    host.match(2, 3)
    host.propose(bytes(3))


def test_propose_rejects_non_leader_and_internal_entry_kinds() -> None:
    """A follower raises NotLeader with the leader's ID. A leader raises ValueError for configuration and no-op
    entries.
    """
    host = follower(1, replica=2)
    host.heartbeat(sender=3)
    with pytest.raises(NotLeader) as caught:
        host.core.propose(b"x", 0)
    assert (caught.value.leader, caught.value.term) == (3, 1)
    for kind in (EntryKind.CONFIGURATION, EntryKind.NOOP):
        with pytest.raises(ValueError, match=kind.name):
            leader(1).core.propose(b"", 0, kind)


# --- snapshots ------------------------------------------------------------------------------------------------------


def test_peer_behind_the_log_gets_a_snapshot() -> None:
    """A restarted peer needs compacted entries. The leader sends a snapshot, and resumes appends only after it
    arrives.
    """
    host = replicating_leader(1, 1, 1)
    host.core.compact(meta(4, 2), keep_from=5)
    host.core.compact(meta(3, 1), keep_from=1)  # An older snapshot is ignored.
    assert reject(host, 3, index=1) == []
    host.step(host.message(HeartbeatResponse, sender=3, incarnation=2, round=1, match_index=0))
    assert reject(host, 3, index=1, incarnation=2) == []
    assert host.snapshot_requests == [3]
    host.propose(b"x")
    assert of(AppendRequest, host.sent, to=3)[1:] == []
    host.core.snapshot_sent(3, meta(4, 2), ok=True)
    (probe,) = of(AppendRequest, host.drain(), to=3)
    assert (probe.previous_index, indexes([probe])) == (4, [[5]])


def test_failed_snapshot_is_retried_after_heartbeat_response() -> None:
    """Sending a snapshot to replica 3 fails. The leader tries again only after that replica responds to a heartbeat."""
    host = replicating_leader(1)
    host.core.compact(meta(2, 2), keep_from=3)
    host.step(host.message(HeartbeatResponse, sender=3, incarnation=2, round=1, match_index=0))
    reject(host, 3, index=1, incarnation=2)
    host.core.snapshot_sent(3, None, ok=False)
    host.drain()
    assert host.snapshot_requests == [3]
    host.step(host.message(HeartbeatResponse, sender=3, incarnation=2, round=2, match_index=0))
    assert host.snapshot_requests == [3, 3]


def test_wiped_peer_gets_snapshot_without_new_proposal() -> None:
    """A peer restarts with an empty disk after compaction. The idle leader starts a snapshot transfer
    (bug: reset_follower_waits_for_proposal).
    """
    cluster = Cluster.of_size(3)
    lead = cluster.elect()
    lead.propose(b"x")
    cluster.run(100)
    last = lead.core.status().applied_index
    lead.core.compact(meta(last, lead.term), keep_from=last + 1)
    cluster.hosts[3] = Host(3)
    cluster.hosts[3].disk.incarnation = 5
    cluster.hosts[3].start()
    cluster.run(200)
    assert lead.snapshot_requests == [3]


def test_compaction_beyond_applied_index_is_rejected() -> None:
    host = replicating_leader(1)
    host.propose(b"x")
    with pytest.raises(InvariantViolated, match="applied"):
        host.core.compact(meta(3, 2), keep_from=1)


def test_deposed_leader_discards_peer_progress() -> None:
    host = replicating_leader(1)
    host.append(entry(9, 3), after=(2, 2), term=9, sender=2)
    assert (host.role, host.core.status().match) == (Role.FOLLOWER, {})
    host.match(3, 2)
    assert host.core.dropped["stale_answer"] == 1
