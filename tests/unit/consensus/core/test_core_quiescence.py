"""Quiescence: an idle group stops sending heartbeats, and wakes when it has work (C5 quiescence).

Covers these bugs: leader_without_quorum_goes_on, quiesced_leader_protects_itself.
"""

import pytest

from paramserver.consensus.core.interface import (
    AnyMessage,
    CampaignNow,
    Configuration,
    HardState,
    ReadRequest,
    Removed,
    Role,
)
from paramserver.consensus.core.raft import RaftConfig
from tests.protocols import raft_only
from tests.unit.consensus.core.harness import (
    Cluster,
    Disk,
    Heartbeat,
    HeartbeatResponse,
    Host,
    VoteRequest,
    VoteResponse,
    configuration_entry,
    entry,
    follower,
    leader,
    of,
    only,
)

pytestmark = pytest.mark.usefixtures("scripted_protocol")

QUIESCING = RaftConfig(quiesce_after_ms=200)


def group(size: int = 3, configuration: Configuration | None = None) -> Cluster:
    configuration = configuration or Configuration(tuple(range(1, size + 1)))
    members = (*configuration.voters, *configuration.learners)
    cluster = Cluster(*(Host(member, configuration, config=QUIESCING, disk=Disk()) for member in members))
    cluster.elect()
    return cluster


def quiescent_replicas(cluster: Cluster) -> set[int]:
    return {replica for replica, host in cluster.hosts.items() if host.core.status().quiesced}


def quiescent_follower() -> Host:
    """Replica 2 follows 1 in term 1 and holds three entries, all committed."""
    host = follower(1, 1, 1, term=1, config=QUIESCING)
    host.append(after=(1, 3), commit=3)
    host.heartbeat(commit=3, number=5, quiesce=True)
    host.persist()
    host.sent.clear()
    assert host.core.status().quiesced
    return host


def quiescent_leader() -> Host:
    host = leader(1, config=QUIESCING)
    for peer in (2, 3):
        host.match(peer, 2)
    host.persist()
    for _ in range(30):
        for beat in of(Heartbeat, host.tick(10)):
            host.respond_to_round(beat.to, beat.round, match=2)
    assert host.core.status().quiesced
    host.sent.clear()
    return host


# --- becoming quiescent ---------------------------------------------------------------------------------------------


def test_idle_group_stays_quiescent() -> None:
    """An idle group sends no messages for ten seconds and keeps its leader."""
    cluster = group()
    sent: list[AnyMessage] = []
    assert quiescent_replicas(cluster) == {1, 2, 3}
    for _ in range(1000):
        for host in cluster.up():
            host.core.tick(10)
            sent += host.drain()
    assert sent == []
    assert [host.replica for host in cluster.leaders()] == [1]


def test_quiescence_is_disabled_by_default() -> None:
    cluster = Cluster.of_size(3)
    cluster.elect()
    cluster.run(2000)
    assert quiescent_replicas(cluster) == set()


@pytest.mark.parametrize("lagging", [3, 4])
def test_group_does_not_quiesce_while_member_lags(lagging: int) -> None:
    """A voter or learner is down and misses an entry. The group quiesces only after that member has caught up."""
    cluster = group(configuration=Configuration((1, 2, 3), (4,)))
    assert quiescent_replicas(cluster) == {1, 2, 3, 4}
    cluster.down.add(lagging)
    cluster.leader().propose(b"a")
    cluster.run(2000)
    assert quiescent_replicas(cluster) <= {lagging}
    cluster.down.clear()
    cluster.hosts[lagging].start()
    cluster.run(1500)
    assert quiescent_replicas(cluster) == {1, 2, 3, 4}


def test_leader_quiesces_only_after_all_peers_respond() -> None:
    """The leader proposes quiescence in a heartbeat, and stays active until both followers have responded."""
    host = leader(1, config=QUIESCING)
    for peer in (2, 3):
        host.match(peer, 2)
    host.persist()
    beats = of(Heartbeat, host.tick(400, step_ms=10), to=2)
    assert {beat.quiesce for beat in beats} == {False, True}
    assert not host.core.status().quiesced
    host.respond_to_round(2, beats[-1].round, match=2)
    host.tick(10)
    assert not host.core.status().quiesced
    host.respond_to_round(3, beats[-1].round, match=2)
    host.tick(10)
    assert host.core.status().quiesced


def test_follower_quiesces_only_with_matching_durable_log() -> None:
    """A follower stays active if its log is shorter or longer than the leader's, unverified, or not yet durable."""
    cases = {
        "shorter": (follower(1, 1, term=1), 3),
        "longer": (follower(1, 1, 1, 1, term=1), 3),
        "never compared": (follower(1, 1, 1, term=2), 3),
    }
    for name, (host, commit) in cases.items():
        host.heartbeat(commit=commit, quiesce=True)
        assert not host.core.status().quiesced, name
    lagging = follower(1, 1, term=1)
    lagging.append(entry(1, 3), after=(1, 2), commit=3)
    lagging.heartbeat(commit=3, quiesce=True)
    assert not lagging.core.status().quiesced  # not durable yet
    lagging.persist()
    lagging.heartbeat(commit=3, quiesce=True)
    assert lagging.core.status().quiesced


def test_follower_stays_active_with_pending_read_or_disconnected_leader() -> None:
    """One follower has a pending read, and another has lost its connection to the leader. Neither quiesces when a
    heartbeat asks it to.
    """
    reading, disconnected = follower(1, term=1), follower(1, term=1)
    for host in (reading, disconnected):
        host.append(after=(1, 1), commit=1)
    reading.core.read(1)
    disconnected.core.connection(1, closed=True)
    for host in (reading, disconnected):
        host.heartbeat(commit=1, quiesce=True)
        assert not host.core.status().quiesced


# --- waking ---------------------------------------------------------------------------------------------------------


def test_proposal_wakes_all_replicas() -> None:
    """A proposal wakes the group and reaches every replica. The group then quiesces again."""
    cluster = group()
    cluster.leader().propose(b"a")
    cluster.settle()
    assert quiescent_replicas(cluster) == set()
    assert {host.core.status().last_index for host in cluster.up()} == {2}
    cluster.run(500)
    assert quiescent_replicas(cluster) == {1, 2, 3}


@pytest.mark.parametrize("reader", [1, 2])
def test_read_succeeds_in_quiescent_group(reader: int) -> None:
    """A read at the leader or a follower returns the commit index. The group then quiesces again."""
    cluster = group()
    cluster.hosts[reader].core.read(1)
    cluster.settle()
    assert [(read.index, read.refused) for read in cluster.hosts[reader].reads] == [(1, False)]
    cluster.run(1000)
    assert quiescent_replicas(cluster) == {1, 2, 3}


def test_leadership_transfer_succeeds_in_quiescent_group() -> None:
    cluster = group()
    cluster.leader().core.transfer(3)
    cluster.settle()
    assert [host.replica for host in cluster.leaders()] == [3]


@pytest.mark.parametrize("what", ["wake", "closed", "read", "stall"])
def test_woken_leader_heartbeats_at_once(what: str) -> None:
    """A wake call, a closed connection, a read or a disk stall makes a quiescent leader send heartbeats immediately."""
    host = quiescent_leader()
    if what == "wake":
        host.core.wake()
    elif what == "closed":
        host.core.connection(3, closed=True)
    elif what == "read":
        host.step(host.message(ReadRequest, sender=3, token=1))
    else:
        host.core.storage(stalled=True)
    assert not host.core.status().quiesced
    beats = of(Heartbeat, host.drain() or host.sent)
    assert [(beat.to, beat.quiesce) for beat in beats][:2] == [(2, False), (3, False)]


def test_woken_follower_starts_a_fresh_timer() -> None:
    """A woken follower waits a full election timeout, so waking many groups causes no burst of elections."""
    host = quiescent_follower()
    assert host.tick(10_000) == []
    host.core.wake()
    assert host.tick(300 + 150 - 10) == []
    assert of(VoteRequest, host.tick(20)) != []


def test_quiescent_follower_campaigns_when_leader_disconnects() -> None:
    """Only the leader's closed connection wakes the follower, which then campaigns within 50 ms."""
    host = quiescent_follower()
    host.core.connection(3, closed=True)
    assert host.core.status().quiesced
    host.core.connection(1, closed=True)
    assert not host.core.status().quiesced
    assert of(VoteRequest, host.drain() + host.tick(50)) != []


@pytest.mark.parametrize("what", ["heartbeat", "entries", "commit", "vote", "pre-vote", "order", "restarted"])
@raft_only
def test_new_activity_wakes_follower(what: str) -> None:
    """A normal heartbeat, a new entry or commit index, an election message or a restarted leader ends quiescence."""
    host = quiescent_follower()
    if what == "heartbeat":
        host.heartbeat(commit=3, number=6)
    elif what == "entries":
        host.append(entry(1, 4), after=(1, 3))
    elif what == "commit":
        host.append(after=(1, 3), commit=4)
    elif what == "order":
        host.step(host.message(CampaignNow, sender=1, last_index=3))
    elif what == "restarted":
        host.heartbeat(commit=3, number=6, quiesce=True)
        host.step(host.message(Heartbeat, sender=1, incarnation=2, commit=0, round=1, quiesce=False))
    else:
        pre = what == "pre-vote"
        host.step(host.message(VoteRequest, sender=3, term=2, pre=pre, last_term=1, last_index=3))
    assert not host.core.status().quiesced


def test_delayed_messages_do_not_end_quiescence() -> None:
    """Old heartbeats, duplicate entries and late responses wake neither a follower nor the leader."""
    host = quiescent_follower()
    host.heartbeat(commit=2, number=4)
    host.append(entry(1, 3, b"1.3"), after=(1, 2), commit=3)
    host.heartbeat(commit=3, number=6, quiesce=True)
    assert host.core.status().quiesced
    leader_host = quiescent_leader()
    leader_host.respond_to_round(2, 1, match=2)
    leader_host.match(3, 2)
    assert leader_host.core.status().quiesced


def test_restarted_member_wakes_the_leader() -> None:
    host = quiescent_leader()
    host.step(host.message(HeartbeatResponse, sender=2, incarnation=2, round=1, match_index=0))
    assert not host.core.status().quiesced


# --- unconfirmed leadership -----------------------------------------------------------------------------------------


def test_woken_leader_rejects_votes_only_after_quorum_confirms_it() -> None:
    """A quiescent leader's timers are stopped, so it may have lost its quorum unnoticed. It grants pre-votes until a
    majority responds to a heartbeat (bug: quiesced_leader_protects_itself, etcd 6441).
    """
    host = quiescent_leader()
    pre_vote = host.message(VoteRequest, sender=3, term=host.term + 1, pre=True, last_term=2, last_index=2)
    sent = host.step(pre_vote)
    (number,) = [beat.round for beat in of(Heartbeat, sent, to=2)]
    # The heartbeat is sent before the grant, so a candidate that receives it becomes a follower again.
    assert isinstance(sent[0], Heartbeat)
    assert only(VoteResponse, sent).granted
    host.respond_to_round(2, number, match=2)
    assert not only(VoteResponse, host.step(pre_vote)).granted
    term = host.term
    host.step(host.message(VoteRequest, sender=3, term=term + 1, pre=False, last_term=2, last_index=2))
    assert (host.role, host.term) == (Role.LEADER, term)


@raft_only
def test_quiescent_leader_steps_down_for_candidate() -> None:
    """A quiescent leader grants a vote for a higher term and becomes a follower
    (bug: quiesced_leader_protects_itself).
    """
    host = quiescent_leader()
    host.step(host.message(VoteRequest, sender=3, term=host.term + 1, pre=False, last_term=2, last_index=2))
    assert host.role is Role.FOLLOWER
    assert only(VoteResponse, host.persist()).granted


def test_quiescent_group_replaces_dead_leader_once_woken() -> None:
    """The leader dies while the group is quiescent. The followers elect a new one only after their hosts wake them."""
    cluster = group()
    cluster.down.add(1)
    cluster.run(1000)
    assert cluster.leaders() == []
    for replica in (2, 3):
        cluster.hosts[replica].core.wake()  # the host noticed
    cluster.run(1000)
    assert len(cluster.leaders()) == 1


def test_restarted_follower_rejoins_quiescent_group() -> None:
    """After a follower restarts, the group keeps its leader and all three replicas quiesce again."""
    cluster = group()
    cluster.hosts[3].start()
    cluster.run(3000)
    assert [host.replica for host in cluster.leaders()] == [1]
    assert quiescent_replicas(cluster) == {1, 2, 3}


def test_woken_leader_without_quorum_steps_down() -> None:
    """Responses from before quiescence do not count for check-quorum, so the leader steps down after one timeout
    (bug: leader_without_quorum_goes_on).
    """
    host = quiescent_leader()
    host.core.connection(2, closed=True)
    host.tick(310)
    assert host.role is Role.FOLLOWER
    sent = host.tick(2000)
    assert of(Heartbeat, sent) == []


def test_leader_that_reaches_only_one_follower_is_replaced() -> None:
    """Leader 1 reaches only replica 2, while replicas 2 to 5 are fully connected. They elect a new leader
    (bug: leader_without_quorum_goes_on, openraft 2080).
    """
    cluster = Cluster.of_size(5)
    cluster.elect()
    for other in (3, 4, 5):
        cluster.blocked |= {(1, other), (other, 1)}
    cluster.run(3000)
    assert {host.replica for host in cluster.leaders()} & {2, 3, 4, 5}
    assert cluster.hosts[1].role is not Role.LEADER


def test_leader_that_receives_no_responses_is_replaced() -> None:
    """Heartbeats arrive, but all responses are lost. The leader steps down, and replica 2 is elected
    (bug: leader_without_quorum_goes_on).
    """
    cluster = Cluster.of_size(3)
    cluster.elect()
    cluster.blocked = {(2, 1), (3, 1)}
    cluster.run(1500)
    assert cluster.hosts[1].role is not Role.LEADER
    assert [host.replica for host in cluster.leaders()] == [2]


def test_quiescent_replica_does_not_rate_limit_removal_notices() -> None:
    """Every request from a removed replica gets a Removed response. Timers stop during quiescence, so a rate limit
    would never expire and a lost notice would never be resent.
    """
    without_4 = Configuration((1, 2, 3), next_replica=5)
    entries = [entry(1, 1), configuration_entry(1, 2, without_4)]
    host = Host(2, Configuration((1, 2, 3, 4)), config=QUIESCING, disk=Disk(HardState(1, 0, 2), entries))
    host.append(after=(1, 2), commit=2)
    host.heartbeat(commit=2, number=5, quiesce=True)
    host.persist()
    for _ in range(3):
        sent = host.step(host.message(VoteRequest, sender=4, term=2, pre=True, last_index=2, last_term=1))
        assert only(Removed, sent).to == 4
        assert host.core.status().quiesced
