"""ReadIndex: confirmation by heartbeat rounds, rejected reads, and reads forwarded by followers."""

from collections import deque

import pytest

from paramserver.consensus.core.interface import (
    AnyMessage,
    Configuration,
    HeartbeatResponse,
    MembershipChange,
    ReadRequest,
    ReadResponse,
    ReadResult,
    Role,
)
from paramserver.consensus.core.raft import RaftConfig
from tests.unit.consensus.core.harness import AppendResponse, Cluster, Disk, Heartbeat, Host, follower, leader, of, only

pytestmark = pytest.mark.usefixtures("scripted_protocol")

LEARNING = Configuration((1, 2, 3), (4,))


def serving_leader(host: Host | None = None, **rest) -> Host:
    """A leader whose no-op is committed."""
    host = host or leader(1, **rest)
    for peer in (2, 3):
        host.match(peer, host.core.status().last_index)
    host.persist()
    host.sent.clear()
    return host


def rounds(messages: list[AnyMessage]) -> list[int]:
    """Return the round numbers of the heartbeats sent to replica 2."""
    return [heartbeat.round for heartbeat in of(Heartbeat, messages, to=2)]


def start_read(host: Host, token: int) -> list[AnyMessage]:
    host.core.read(token)
    return host.drain()


# --- at the leader --------------------------------------------------------------------------------------------------


def test_read_returns_commit_index_after_quorum_confirms() -> None:
    host = serving_leader()
    (number,) = rounds(start_read(host, 7))
    assert host.reads == []
    host.respond_to_round(2, number)
    assert host.reads == [ReadResult(7, 2)]


def test_round_sent_before_read_does_not_confirm_it() -> None:
    """The leader may have paused since it sent an earlier round, so only a new round confirms a read
    (bug: read_rides_on_an_old_round).
    """
    host = serving_leader()
    (before,) = rounds(host.tick(50))
    (number,) = rounds(start_read(host, 7))
    host.respond_to_round(2, before)
    host.respond_to_round(3, before)
    assert host.reads == []
    host.respond_to_round(3, number)
    assert [read.token for read in host.reads] == [7]


def test_round_completed_before_read_does_not_confirm_it() -> None:
    """A new read waits even though both peers have just confirmed the leader (bug: read_rides_on_an_old_round)."""
    host = serving_leader()
    for number in rounds(host.tick(200)):
        host.respond_to_round(2, number)
        host.respond_to_round(3, number)
    start_read(host, 1)
    assert host.reads == []


def test_response_from_earlier_term_does_not_confirm_read() -> None:
    """A response must match the term as well as the round number (bug: read_confirmed_by_its_own_number)."""
    host = serving_leader()
    (number,) = rounds(start_read(host, 1))
    host.respond_to_round(2, number, term=host.term - 1)
    assert host.reads == []


def test_late_heartbeat_of_an_earlier_term_confirms_no_read() -> None:
    """A leader is elected again, and a heartbeat of its earlier term arrives late. The response has the new term, and
    must not count for a round that has the old heartbeat's number (bug: read_confirmed_by_an_earlier_term).
    """
    host = serving_leader()
    peer = Host(2, host.core.status().configuration)
    peer.heartbeat(term=host.term)
    peer.persist()
    response = only(HeartbeatResponse, peer.heartbeat(term=host.term - 1, number=11))
    start_read(host, 1)
    host.step(response)
    assert (response.term, host.reads) == (host.term, [])


def test_reused_read_token_needs_new_confirmation() -> None:
    """A learner sends the same token twice. The first round does not confirm the second read, because the leader
    may have changed in between (bug: read_confirmed_by_its_own_number, etcd 20418).
    """
    host = serving_leader(configuration=LEARNING)
    (number,) = rounds(host.step(host.message(ReadRequest, sender=4, token=1)))
    host.respond_to_round(2, number)
    assert only(ReadResponse, host.sent).index == 2
    host.sent.clear()
    sent = host.step(host.message(ReadRequest, sender=4, token=1))
    assert of(ReadResponse, sent) == []
    assert of(ReadResponse, host.respond_to_round(2, number)) == []


def test_concurrent_reads_share_a_heartbeat_round() -> None:
    """Two reads share one round. Two more arrive while it is in flight, and share the next round."""
    host = serving_leader()
    host.core.read(1)
    host.core.read(2)
    (first,) = rounds(host.drain())
    assert rounds(start_read(host, 3)) == []
    assert rounds(start_read(host, 4)) == []
    (second,) = rounds(host.respond_to_round(2, first))
    assert [read.token for read in host.reads] == [1, 2]
    assert rounds(host.respond_to_round(3, second)) == []
    assert [read.token for read in host.reads] == [1, 2, 3, 4]


def test_next_heartbeat_confirms_reads_after_lost_round() -> None:
    host = serving_leader()
    start_read(host, 1)
    start_read(host, 2)
    (number,) = rounds(host.tick(50))
    host.respond_to_round(3, number)
    assert [read.token for read in host.reads] == [1, 2]


def test_read_waits_until_leader_commits_in_its_term() -> None:
    """A new leader does not know the commit index, so a read waits until its no-op commits
    (bug: read_before_own_commit, etcd 7331).
    """
    host = leader(1, 1, commit=0)
    for number in [*rounds(start_read(host, 1)), *rounds(host.tick(100))]:
        host.respond_to_round(2, number)
        host.respond_to_round(3, number)
    assert (host.core.status().commit_index, host.reads) == (0, [])
    sent = host.match(2, 3) + host.drain()
    assert host.core.status().commit_index == 3
    for number in rounds(sent):
        host.respond_to_round(2, number)
    assert host.reads == [ReadResult(1, 3)]


def test_single_voter_serves_reads_once_no_op_is_durable() -> None:
    """The first read waits for the no-op's write. Later reads complete immediately."""
    host = Host(1, Configuration((1,)))
    host.tick(300)
    host.persist_one()
    assert host.role is Role.LEADER
    start_read(host, 1)
    assert host.reads == []
    host.persist()
    assert host.reads == [ReadResult(1, 1)]
    start_read(host, 2)
    assert host.reads[1:] == [ReadResult(2, 1)]


def test_read_in_joint_configuration_needs_both_majorities() -> None:
    """All new voters confirm a read, but it completes only when a majority of the old voters confirms it too."""
    host = Host(1, Configuration((1, 4, 5), learners=(2, 3))).lead()
    (number,) = rounds(host.tick(50))
    for peer in (2, 3, 4, 5):
        host.respond_to_round(peer, number, match=1)
    host.persist()
    host.core.propose_membership(MembershipChange((1, 2, 3)))
    host.persist()
    (number,) = rounds(start_read(host, 1))
    host.respond_to_round(2, number)
    host.respond_to_round(3, number)
    assert host.reads == []
    host.respond_to_round(5, number)
    assert [read.token for read in host.reads] == [1]


def test_learner_does_not_confirm_read() -> None:
    """Responses from the learner and from forgetful voter 2 do not count. The read completes when voter 3 responds."""
    host = Host(1, LEARNING).lead()
    serving_leader(host)
    # A replica becomes forgetful only by restarting, so voter 2 responds as a new incarnation.
    host.step(host.message(AppendResponse, sender=2, incarnation=2, rejected=False, match_index=0, forgetful=True))
    (number,) = rounds(start_read(host, 1))
    host.respond_to_round(4, number)
    assert host.reads == []
    host.step(host.message(HeartbeatResponse, sender=2, incarnation=2, round=number, match_index=0, forgetful=True))
    assert host.reads == []
    host.respond_to_round(3, number)
    assert [read.token for read in host.reads] == [1]


def test_read_age_counts_from_start_of_round() -> None:
    """A read that is confirmed 30 ms after its round was sent has an age of 30 ms (R3 bounded-reads)."""
    host = serving_leader()
    (number,) = rounds(start_read(host, 1))
    host.tick(30)
    host.respond_to_round(2, number)
    assert host.reads == [ReadResult(1, 2, age_ms=30)]


# --- rejected reads -------------------------------------------------------------------------------------------------


def test_pending_reads_are_rejected_when_leadership_is_lost() -> None:
    host = serving_leader()
    start_read(host, 1)
    start_read(host, 2)
    host.heartbeat(sender=2, term=host.term + 1)
    assert host.reads == [ReadResult(1, refused=True), ReadResult(2, refused=True)]


def test_reads_are_rejected_during_leadership_transfer() -> None:
    """Pending, new and forwarded reads are all rejected, even if a quorum confirms the leader
    (bug: read_before_own_commit, openraft 1747).
    """
    host = serving_leader()
    (number,) = rounds(start_read(host, 1))
    host.core.transfer(2)
    start_read(host, 2)
    host.step(host.message(ReadRequest, sender=3, token=5))
    for beat in [number, *rounds(host.tick(50))]:
        host.respond_to_round(2, beat)
        host.respond_to_round(3, beat)
    assert [(read.token, read.refused) for read in host.reads] == [(1, True), (2, True)]
    assert only(ReadResponse, host.sent, to=3).refused


def test_pending_read_is_rejected_when_no_quorum_responds() -> None:
    host = serving_leader()
    start_read(host, 1)
    for _ in range(60):
        host.tick(10)
    assert host.role is Role.FOLLOWER
    assert host.reads == [ReadResult(1, refused=True)]


def test_read_waits_for_quorum_slower_than_election_timeout() -> None:
    """A read succeeds although its confirmation takes 550 ms. In seed 700034, a leader with congested links kept its
    leadership but rejected every read.
    """
    host = serving_leader()
    late: deque[int] = deque(rounds(start_read(host, 1)))
    for _ in range(10):
        late.extend(rounds(host.tick(50)))
    while late:
        host.tick(50)
        host.respond_to_round(2, late.popleft())
    assert host.reads == [ReadResult(1, 2, age_ms=550)]


def test_unconfirmed_read_times_out() -> None:
    """Responses to an older round keep the leader in office but do not confirm the read. It is rejected after 3 s."""
    host = serving_leader()
    (lost,) = rounds(start_read(host, 1))
    for _ in range(299):
        host.tick(10)
        host.respond_to_round(2, lost - 1)
    assert (host.role, host.reads) == (Role.LEADER, [])
    host.tick(10)
    assert host.reads == [ReadResult(1, refused=True)]


def test_each_read_above_limit_is_rejected() -> None:
    """With three reads pending, every further local or forwarded read gets a rejection
    (bug: reads_dropped_in_silence).
    """
    host = serving_leader(config=RaftConfig(reads_max=3), configuration=LEARNING)
    host.step(host.message(ReadRequest, sender=4, token=9))
    for token in range(1, 6):
        host.core.read(token)
    sent = host.step(host.message(ReadRequest, sender=2, token=8))
    assert [read.token for read in host.reads] == [3, 4, 5]
    assert all(read.refused for read in host.reads)
    assert [(response.to, response.refused) for response in of(ReadResponse, sent)] == [(2, True)]


# --- forwarded reads ------------------------------------------------------------------------------------------------


def test_follower_forwards_read_to_leader() -> None:
    """A follower returns the index from the leader's response, and ignores a second response to the same read."""
    host = follower(1, term=1)
    host.heartbeat()
    request = only(ReadRequest, start_read(host, 7))
    assert (request.to, request.term) == (1, 1)
    host.step(host.message(ReadResponse, sender=1, token=request.token, index=5, age_ms=3))
    assert host.reads == [ReadResult(7, 5, 3)]
    host.step(host.message(ReadResponse, sender=1, token=request.token, index=9))
    assert len(host.reads) == 1


@pytest.mark.parametrize(
    ("configuration", "sender", "at_once"),
    [(Configuration((1, 2, 3)), 2, True), (LEARNING, 4, False), (Configuration((1, 2, 3, 4, 5)), 2, False)],
    ids=["three voters", "learner", "five voters"],
)
def test_forwarded_read_needs_no_round_only_if_its_sender_completes_a_quorum(configuration, sender, at_once) -> None:
    host = serving_leader(configuration=configuration)
    sent = host.step(host.message(ReadRequest, sender=sender, token=9))
    assert [response.index for response in of(ReadResponse, sent)] == [host.core.status().commit_index] * at_once
    assert bool(of(Heartbeat, sent, to=3)) != at_once


def test_forwarded_read_needs_old_voters_of_joint_configuration() -> None:
    """Replicas 1 and 4 are a majority of the new voters, but replicas 2 and 3 can still elect another leader
    (bug: forwarded_read_ignores_old_voters).
    """
    host = serving_leader(configuration=LEARNING)
    host.respond_to_round(4, 1, match=host.core.status().last_index)
    host.core.propose_membership(MembershipChange((1, 2, 4)))
    host.persist()
    sent = host.step(host.message(ReadRequest, sender=4, token=9))
    assert of(ReadResponse, sent) == []
    (number,) = rounds(sent)
    assert not only(ReadResponse, host.respond_to_round(2, number)).refused


def test_read_is_forwarded_only_once_term_is_durable() -> None:
    """A follower delays a read request until its new term is on disk. In simulator seed 5034, a replica sent a
    request in term 4, lost power, and restarted in term 3.
    """
    host = follower(1, term=1)
    host.heartbeat(term=4)
    assert of(ReadRequest, start_read(host, 7)) == []
    assert only(ReadRequest, of(ReadRequest, host.persist())).term == host.disk.hard_state.term == 4


def test_replica_without_leader_rejects_read_immediately() -> None:
    host = follower(1)
    assert start_read(host, 7) == []
    assert host.reads == [ReadResult(7, refused=True)]


def test_forwarded_read_tokens_are_not_reused_after_restart() -> None:
    """A late response to a read from before the restart does not complete a new read
    (bug: read_confirmed_by_its_own_number).
    """
    host = follower(1, term=1)
    host.heartbeat()
    before = only(ReadRequest, start_read(host, 1))
    host.start()
    host.heartbeat()
    after = only(ReadRequest, start_read(host, 1))
    assert before.token != after.token
    host.step(host.message(ReadResponse, sender=1, token=before.token, index=1))
    assert host.reads == []


def test_follower_rejects_forwarded_read() -> None:
    host = follower(1, term=2)
    host.heartbeat()
    assert only(ReadResponse, host.step(host.message(ReadRequest, sender=3, token=1))).refused


def test_read_from_earlier_term_is_rejected_with_current_term() -> None:
    host = serving_leader()
    response = only(ReadResponse, host.step(host.message(ReadRequest, sender=3, token=1, term=1)))
    assert (response.refused, response.term) == (True, host.term)


@pytest.mark.parametrize("end", ["timeout", "new leader", "closed", "campaign"])
def test_forwarded_read_is_rejected_on_timeout_or_leader_loss(end: str) -> None:
    """A forwarded read fails if it times out, the leader changes or disconnects, or the follower campaigns."""
    host = follower(1, term=1)
    host.heartbeat()
    start_read(host, 7)
    if end == "timeout":
        for _ in range(300):
            host.tick(10)
            host.heartbeat()
    elif end == "new leader":
        host.heartbeat(sender=3, term=2)
    elif end == "closed":
        host.core.connection(1, closed=True)
        host.drain()
    else:
        host.tick(1000)
    assert host.reads == [ReadResult(7, refused=True)]


@pytest.mark.parametrize("reader", [1, 2, 4])
def test_read_on_any_replica_covers_earlier_commits(reader: int) -> None:
    """After entry 2 commits, a read at the leader, a follower or a learner returns index 2."""
    cluster = Cluster(*(Host(replica, LEARNING, disk=Disk()) for replica in (1, 2, 3, 4)))
    cluster.elect()
    cluster.leader().propose(b"a")
    cluster.settle()
    host = cluster.hosts[reader]
    host.core.read(5)
    cluster.settle()
    assert host.reads == [ReadResult(5, 2)]


def test_deposed_leader_rejects_reads() -> None:
    """A partitioned leader receives one read before it is replaced and one after. It rejects both."""
    cluster = Cluster.of_size(3)
    first = cluster.elect()
    cluster.cut(first.replica)
    first.core.read(1)
    cluster.run(1500)
    cluster.leader().propose(b"new")
    cluster.settle()
    first.core.read(2)
    cluster.heal()
    cluster.run(500)
    assert {(read.token, read.refused) for read in first.reads} == {(1, True), (2, True)}
