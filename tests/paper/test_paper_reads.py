"""Tests for linearizable reads: section 6.4 of "Consensus: Bridging Theory and Practice" (Ongaro, 2014).

Lease reads (6.4.1) are not implemented. They would be unsafe, because a closed connection can start an election early
(R2 linearizable-reads).
"""

from paramserver.consensus.core.interface import Configuration, ReadRequest, ReadResponse, ReadResult, Role
from tests.unit.consensus.core.harness import Cluster, Heartbeat, Host, follower, leader, of, only


def serving_leader(**options) -> Host:
    host = leader(1, **options)
    for peer in (2, 3):
        host.match(peer, 2)
    host.persist()
    host.sent.clear()
    return host


def latest_heartbeat_round(host: Host) -> int:
    return max(heartbeat.round for heartbeat in of(Heartbeat, host.drain() or host.sent, to=2))


def test_6_4_reads_bypass_the_log() -> None:
    """One heartbeat round confirms a read, without a new entry or a disk write.

    "It is possible to bypass the Raft log for read-only queries and still preserve linearizability."
    """
    host = serving_leader()
    host.core.read(1)
    host.respond_to_round(2, latest_heartbeat_round(host))
    assert (host.reads, host.writing, host.core.status().last_index) == ([ReadResult(1, 2)], [], 2)


def test_6_4_step_1_the_leader_waits_until_an_entry_of_its_term_is_committed() -> None:
    """Heartbeat responses do not confirm a read until the new leader's no-op has committed.

    "If the leader has not yet marked an entry from its current term committed, it waits until it has done so."
    """
    host = leader(1)
    host.core.read(1)
    for beat in of(Heartbeat, host.tick(200), to=2):
        host.respond_to_round(2, beat.round)
    assert host.reads == []
    host.match(2, 2)
    host.respond_to_round(2, latest_heartbeat_round(host))
    assert host.reads == [ReadResult(1, 2)]


def test_6_4_step_2_read_index_is_the_commit_index_at_request_time() -> None:
    """Entry 3 commits while a read awaits confirmation. The read index is still 2.

    "The leader saves its current commit index in a local variable readIndex. This will be used as a lower bound for the
    version of the state that the query operates against."
    """
    host = serving_leader()
    host.core.read(1)
    number = latest_heartbeat_round(host)
    host.propose(b"later")
    host.match(2, 3)
    host.match(3, 3)
    assert host.core.status().commit_index == 3
    host.respond_to_round(2, number)
    assert host.reads == [ReadResult(1, 2)]


def test_6_4_step_3_the_leader_makes_sure_it_has_not_been_superseded() -> None:
    """A partitioned leader cannot confirm a read, and eventually rejects it.

    "It issues a new round of heartbeats and waits for their acknowledgments from a majority of the cluster. Once these
    acknowledgments are received, the leader knows that there could not have existed a leader for a greater term at the
    moment it sent the heartbeats."
    """
    cluster = Cluster.of_size(3)
    first = cluster.elect()
    cluster.cut(1)
    cluster.run(250)
    assert first.role is Role.LEADER  # It has not detected the partition yet.
    first.core.read(1)
    cluster.settle()
    assert first.reads == []
    cluster.run(500)
    assert first.reads == [ReadResult(1, refused=True)]


def test_6_4_step_3_earlier_heartbeats_do_not_confirm_a_read() -> None:
    """Both followers acknowledge a heartbeat sent before the read. The read still needs "a new round of heartbeats"."""
    host = serving_leader()
    before = max(heartbeat.round for heartbeat in of(Heartbeat, host.tick(50), to=2))
    host.core.read(1)
    host.drain()
    host.respond_to_round(2, before)
    host.respond_to_round(3, before)
    assert host.reads == []


def test_6_4_step_4_read_index_can_exceed_the_applied_index() -> None:
    """The core returns read index 3 when only index 2 is applied. The runtime is responsible for waiting.

    "The leader waits for its state machine to advance at least as far as the readIndex."
    """
    host = serving_leader()
    host.propose(b"x")
    host.match(2, 3)
    host.match(3, 3)
    host.core.read(1)
    host.respond_to_round(2, latest_heartbeat_round(host))
    assert host.reads == [ReadResult(1, 3)]
    assert host.core.status().applied_index == 2  # The leader's own write is still pending.


def test_6_4_queries_share_a_round() -> None:
    """One heartbeat round confirms 100 pending reads.

    "To further improve efficiency, the leader can amortize the cost of confirming its leadership: it can use a single
    round of heartbeats for any number of read-only queries that it has accumulated."
    """
    host = serving_leader()
    for token in range(1, 101):
        host.core.read(token)
    (beat,) = of(Heartbeat, host.drain(), to=2)
    host.respond_to_round(3, beat.round)
    assert len(host.reads) == 100


def test_6_4_follower_gets_a_read_index_from_the_leader() -> None:
    """A follower forwards a read, and receives the read index after the leader's heartbeat round.

    "Followers could also help offload the processing of read-only queries ... the follower can issue a request to the
    leader that just asks for a current readIndex (the leader would execute steps 1–3 above)."

    The group has five voters. With three, the follower and the leader are a quorum, and need no round.
    """
    five = Configuration((1, 2, 3, 4, 5))
    reader, host = follower(1, term=2, replica=3, configuration=five), serving_leader(configuration=five)
    reader.heartbeat(sender=1)
    reader.core.read(9)
    host.step(only(ReadRequest, reader.drain()))
    begun = latest_heartbeat_round(host)
    assert of(ReadResponse, host.respond_to_round(2, begun)) == []
    reader.step(only(ReadResponse, host.respond_to_round(4, begun)))
    assert reader.reads == [ReadResult(9, 2)]


def test_6_4_follower_without_a_leader_rejects_reads() -> None:
    host = follower(1)
    host.core.read(1)
    host.drain()
    assert host.reads == [ReadResult(1, refused=True)]
