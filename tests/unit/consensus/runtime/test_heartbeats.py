"""Coalesced heartbeats between nodes, and waking of quiescent groups (C5 quiescence).

A node heartbeat has one row per active group and a single hash for all quiescent groups.
"""

import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from paramserver.consensus.core.interface import Heartbeat, HeartbeatResponse, NodeId, Role
from paramserver.consensus.core.raft import RaftCore
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.heartbeats import Heartbeats, hash_of
from paramserver.consensus.runtime.interface import Committed
from paramserver.consensus.runtime.options import default_raft
from paramserver.consensus.transport.interface import (
    ROWS_MAX,
    AsleepRow,
    Channel,
    Envelope,
    NodeHeartbeat,
    NodeHeartbeatAnswer,
)
from tests.unit.consensus.runtime.cluster import Cluster, Node

IDLE = 3000
"""The time in milliseconds after which idle groups are quiescent."""


def all_quiescent(cluster: Cluster) -> bool:
    return all(handle.asleep is not None for handle in cluster.handles())


def wait_for_quiescence(cluster: Cluster) -> None:
    cluster.until(lambda: all_quiescent(cluster), ms=10_000)
    cluster.run(200)


def counted_call(name: str, counts: Counter[str]) -> Any:
    original = getattr(RaftCore, name)

    def counted(self: RaftCore, *args: Any, **named: Any) -> Any:
        counts[name] += 1
        return original(self, *args, **named)

    return counted


@contextmanager
def counting(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Counter[str]]:
    """Count calls into the cores, and sent messages by type."""
    counts: Counter[str] = Counter()
    send = cluster.network.send

    def counted_send(sender: NodeId, node: NodeId, channel: Channel, envelopes: Any) -> None:
        counts["sends"] += 1
        for envelope in envelopes:
            counts[type(envelope.message).__name__] += 1
        send(sender, node, channel, envelopes)

    for name in ("tick", "status", "ready"):
        monkeypatch.setattr(RaftCore, name, counted_call(name, counts))
    monkeypatch.setattr(cluster.network, "send", counted_send)
    yield counts
    monkeypatch.undo()


# --- message counts -------------------------------------------------------------------------------------------------


def test_quiescent_groups_send_only_node_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """For ten seconds, 100 quiescent groups cause no calls into their cores and no per-group messages."""
    cluster = Cluster(groups=100)
    wait_for_quiescence(cluster)
    with counting(cluster, monkeypatch) as counts:
        cluster.run(10_000)
    # Every node leads some groups, so all six directions carry a heartbeat and a response every 100 ms.
    assert counts == {"sends": 1260, "FitnessReport": 60, "NodeHeartbeat": 600, "NodeHeartbeatAnswer": 600}
    assert all_quiescent(cluster)


def test_active_groups_share_node_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """With quiescence disabled, 60 groups send the same number of messages as three."""
    counted = []
    for groups in (3, 60):
        cluster = Cluster(groups=groups, options=RuntimeOptions(raft=replace(default_raft(), quiesce_after_ms=0)))
        cluster.until(lambda cluster=cluster: all(handle.leader()[0] for handle in cluster.handles()))
        cluster.run(500)
        with counting(cluster, monkeypatch) as counts:
            cluster.run(1000)
        counted.append({name: counts[name] for name in ("sends", "Heartbeat", "NodeHeartbeat", "NodeHeartbeatAnswer")})
    assert counted[0] == counted[1] == {"sends": 126, "Heartbeat": 0, "NodeHeartbeat": 120, "NodeHeartbeatAnswer": 120}


def test_quiescent_groups_stay_stable() -> None:
    """Over 30 seconds, no quiescent group wakes or changes its leader."""
    cluster = Cluster(groups=7)
    wait_for_quiescence(cluster)
    before = [handle.leader() for handle in cluster.handles()]
    cluster.run(30_000)
    assert all_quiescent(cluster)
    assert [handle.leader() for handle in cluster.handles()] == before
    assert all(node.runtime.heartbeats.woken == 0 for node in cluster.nodes.values())


# --- waking ---------------------------------------------------------------------------------------------------------


def test_proposal_wakes_only_its_own_group() -> None:
    """A proposal to one of four quiescent groups is applied on every node. The other three stay quiescent."""
    cluster = Cluster(groups=4)
    wait_for_quiescence(cluster)
    leader = cluster.leader()
    outcomes = cluster.propose(b"hello", at=leader)
    cluster.run(20)  # Followers learn of the commit on a later tick.
    assert isinstance(outcomes[0], Committed)
    groups = {handle.group for handle in cluster.handles() if handle.asleep is None}
    assert groups == {1}
    assert all(node.machine.commands == [b"hello"] for node in cluster.nodes.values())
    wait_for_quiescence(cluster)


def leads(node: Node, group: int) -> bool:
    core = node.runtime.groups[group].status().core
    return core is not None and core.role is Role.LEADER


def test_quiescent_groups_replace_killed_leader_quickly() -> None:
    """Every quiescent group that the killed node led has a new leader within 200 ms."""
    cluster = Cluster(groups=6)
    wait_for_quiescence(cluster)
    victim = cluster.leader().runtime.node
    led = {group for group in range(1, 7) if leads(cluster.nodes[victim], group)}
    cluster.kill(victim)
    taken = cluster.until(
        lambda: all(any(leads(node, group) for node in cluster.nodes.values()) for group in led), ms=1000
    )
    assert taken <= 200


@pytest.mark.parametrize("cut", ["leader", "follower"])
def test_silent_node_wakes_affected_groups(cut: str) -> None:
    """A node is partitioned without any connection closing. The missing heartbeats wake the group, which changes its
    leader only if the leader was the partitioned node.
    """
    cluster = Cluster()
    wait_for_quiescence(cluster)
    leader = cluster.leader()
    silent = leader if cut == "leader" else cluster.followers()[0]
    for node in cluster.members:
        if node != silent.runtime.node:
            cluster.network.cut(node, silent.runtime.node)
    others = [node for node in cluster.nodes.values() if node is not silent]
    cluster.until(lambda: all(node.handle.asleep is None for node in others if cut == "leader" or node is leader), 500)
    if cut == "leader":
        cluster.until(lambda: any(node.handle.ready_to_serve for node in others), ms=1500)
        # The old leader gets no responses and steps down (bug: leader_without_quorum_goes_on).
        cluster.until(lambda: not leads(leader, 1), ms=1500)
    else:
        assert cluster.leader() is leader
    cluster.network.heal()
    wait_for_quiescence(cluster)


def test_node_restart_wakes_its_quiescent_groups() -> None:
    """The leader's node restarts during quiescence. The group elects a leader and commits a new command."""
    cluster = Cluster(groups=3)
    wait_for_quiescence(cluster)
    victim = cluster.leader().runtime.node
    # Restart the node without closing any connection.
    del cluster.nodes[victim]
    cluster.disks[victim].kill()
    cluster.start(victim)
    cluster.until(lambda: len({handle.leader() for handle in cluster.handles() if handle.group == 1}) == 1, ms=2000)
    cluster.commit(b"after")
    assert all(node.machine.commands == [b"after"] for node in cluster.nodes.values())
    wait_for_quiescence(cluster)


def test_hash_mismatch_wakes_leader_of_active_follower() -> None:
    """Only a follower is woken. The hash mismatch wakes its leader in time to prevent an election."""
    cluster = Cluster(groups=5)
    wait_for_quiescence(cluster)
    follower = cluster.followers()[0]
    before = follower.handle.leader()
    with follower.runtime.event_scope():
        follower.handle.wake()
    cluster.run(350)
    assert follower.handle.leader() == before
    wait_for_quiescence(cluster)
    assert follower.handle.leader() == before
    woken = Counter({node.runtime.node: node.runtime.heartbeats.woken for node in cluster.nodes.values()})
    assert sum(woken.values()) == 1


def test_followers_wake_after_woken_leaders_heartbeats_are_lost() -> None:
    """The leader wakes during a brief partition. Its followers wake within 200 ms after the partition heals."""
    cluster = Cluster()
    wait_for_quiescence(cluster)
    leader = cluster.leader()
    for node in cluster.followers():
        cluster.network.cut(leader.runtime.node, node.runtime.node)
    with leader.runtime.event_scope():
        leader.handle.wake()
    cluster.network.heal()
    cluster.run(200)
    assert all(node.handle.asleep is None for node in cluster.nodes.values())
    wait_for_quiescence(cluster)


def test_short_process_pause_wakes_no_groups() -> None:
    """A node pauses for 180 ms while heartbeats queue up. It records a stall, and all groups stay quiescent."""
    cluster = Cluster(groups=4)
    wait_for_quiescence(cluster)
    paused = cluster.nodes.pop(2)
    cluster.network.held.add((2, Channel.CONTROL))
    cluster.run(180)
    # On resuming, the node reads the queued heartbeats before it counts the elapsed time (C1 timing).
    cluster.nodes[2] = paused
    paused.runtime.tick()
    cluster.network.release()
    cluster.run(1000)
    assert paused.runtime.stalls == 1
    assert all_quiescent(cluster)
    assert all(node.runtime.heartbeats.woken == 0 for node in cluster.nodes.values())


# --- the Heartbeats class in isolation ------------------------------------------------------------------------------


class Harness:
    """The `Heartbeats` of one node, without real groups."""

    def __init__(self) -> None:
        self.woken: list[int] = []
        self.parts = Heartbeats(
            incarnation=1, beat_ms=50, asleep_beat_ms=100, silence_ms=300, wake=lambda group: self.woken.append(group)
        )

    def leave(self, node: NodeId, *envelopes: Envelope) -> list[Envelope]:
        """Return the envelopes that are sent to `node` after coalescing."""
        out = self.parts.packed(node, envelopes)
        self.parts.sent()
        return out

    def beat(self, node: NodeId, *envelopes: Envelope) -> NodeHeartbeat:
        assert self.parts.tick(50, owed_ms=0)
        (first, *_) = self.leave(node, *envelopes)
        assert isinstance(first.message, NodeHeartbeat)
        return first.message


def heartbeat(group: int) -> Envelope:
    return Envelope(group, Heartbeat(sender=1, to=2, term=3, incarnation=1, commit=0, round=1))


def row(group: int, commit: int = 9) -> AsleepRow:
    return AsleepRow(group, 1, 2, 3, commit)


def test_hash_depends_on_rows_but_not_their_order() -> None:
    rows = [row(group) for group in range(20)]
    shuffled = list(rows)
    random.Random(1).shuffle(shuffled)
    assert hash_of(rows) == hash_of(shuffled) != hash_of(rows[1:])
    assert hash_of([row(1, 9)]) != hash_of([row(1, 10)])
    assert hash_of([]) == 0


def test_heartbeat_between_intervals_is_sent_uncoalesced() -> None:
    harness = Harness()
    assert not harness.parts.tick(10, owed_ms=0)
    assert harness.leave(2, heartbeat(1)) == [heartbeat(1)]


def test_group_with_heartbeat_row_is_excluded_from_both_hashes() -> None:
    """A follower quiesces one interval before its leader. The hashes still match, so neither side wakes a group."""
    leader, follower = Harness(), Harness()
    leader.parts.watch(2, row(1), led=True)
    for group in (1, 2):
        follower.parts.watch(1, row(group), led=False)
    beat = leader.beat(2, heartbeat(2))
    assert (beat.asleep, beat.asleep_hash) == (1, hash_of([row(1)]))
    follower.parts.handle_heartbeat(1, beat)
    (response,) = follower.leave(1)
    assert response.message == NodeHeartbeatAnswer(incarnation=1)
    leader.parts.watch(2, row(2), led=True)
    follower.parts.handle_heartbeat(1, leader.beat(2))
    assert follower.leave(1)[0].message == NodeHeartbeatAnswer(incarnation=1)
    assert leader.woken == follower.woken == []


def test_hash_mismatch_wakes_only_differing_groups() -> None:
    """The follower reports a mismatch, and the leader lists its quiescent groups. Each side wakes only those that
    differ.
    """
    leader, follower = Harness(), Harness()
    for group in (1, 2, 3):
        leader.parts.watch(2, row(group), led=True)
    for differs in (row(1), row(2, commit=8), row(4)):
        follower.parts.watch(1, differs, led=False)
    follower.parts.handle_heartbeat(1, leader.beat(2))
    mismatch = follower.leave(1)[0].message
    assert isinstance(mismatch, NodeHeartbeatAnswer)
    assert (mismatch.differs, mismatch.differing) == (True, ())
    leader.parts.handle_answer(2, mismatch)
    assert leader.woken == []
    listed = leader.beat(2)
    assert listed.asleep_rows == (row(1), row(2), row(3))
    follower.parts.handle_heartbeat(1, listed)
    named = follower.leave(1)[0].message
    assert isinstance(named, NodeHeartbeatAnswer)
    assert (named.differs, named.differing) == (False, (2, 3))
    assert follower.woken == [2, 4]
    leader.parts.handle_answer(2, named)
    assert leader.woken == [2, 3]
    assert not leader.beat(2).listed


def test_follower_wakes_when_leader_reports_no_quiescent_groups() -> None:
    follower = Harness()
    follower.parts.watch(1, row(1), led=False)
    follower.parts.handle_heartbeat(1, NodeHeartbeat(incarnation=1, rows=(heartbeat(7),)))
    assert follower.woken == [1]


def test_responses_are_coalesced_only_after_node_heartbeat() -> None:
    harness = Harness()
    echo = Envelope(1, HeartbeatResponse(sender=2, to=1, term=3, incarnation=1, round=1, match_index=0), b"note")
    assert harness.leave(1, echo) == [echo]
    harness.parts.handle_heartbeat(1, NodeHeartbeat(incarnation=1))
    assert harness.leave(1, echo) == [Envelope(0, NodeHeartbeatAnswer(incarnation=1, rows=(echo,)))]


def test_heartbeats_above_row_limit_are_sent_separately() -> None:
    harness = Harness()
    assert harness.parts.tick(50, owed_ms=0)
    first, *rest = harness.leave(2, *(heartbeat(group) for group in range(ROWS_MAX + 3)))
    assert isinstance(first.message, NodeHeartbeat)
    assert len(first.message.rows) == ROWS_MAX
    assert rest == [heartbeat(group) for group in range(ROWS_MAX, ROWS_MAX + 3)]


def test_silence_timer_starts_when_group_quiesces() -> None:
    """Earlier silence does not count. A group wakes after its peer has been silent for 300 ms of quiescence."""
    harness = Harness()
    for _ in range(20):
        harness.parts.tick(50, owed_ms=0)
    harness.parts.watch(2, row(1), led=True)
    for _ in range(5):
        harness.parts.tick(50, owed_ms=0)
    assert harness.woken == []
    harness.parts.tick(50, owed_ms=0)
    assert harness.woken == [1]


def test_differing_groups_not_led_here_are_ignored() -> None:
    harness = Harness()
    harness.parts.watch(2, row(1), led=True)
    harness.parts.handle_answer(2, NodeHeartbeatAnswer(incarnation=1, differing=tuple(range(2, 4000))))
    assert harness.woken == []


# --- awake groups without news --------------------------------------------------------------------------------------


def awake_cluster(groups: int) -> Cluster:
    options = RuntimeOptions(raft=replace(default_raft(), quiesce_after_ms=0), prefer_after_ms=0)
    cluster = Cluster(groups=groups, options=options)
    cluster.until(lambda: all(handle.leader()[0] for handle in cluster.handles()))
    cluster.commit(b"step")
    cluster.run(500)
    return cluster


def test_groups_between_two_steps_send_nothing_and_tick_only_on_their_leaders(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = awake_cluster(12)
    before = [handle.leader() for handle in cluster.handles()]
    with counting(cluster, monkeypatch) as counts:
        cluster.run(2000)
    assert (counts["ready"], counts["tick"]) == (0, 12 * 40)
    assert [handle.leader() for handle in cluster.handles()] == before


def test_peers_of_an_older_release_get_every_heartbeat(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = awake_cluster(1)
    before, send, rows = cluster.leader().handle.leader(), cluster.network.send, []

    def without_leaderships(sender, node, channel, envelopes):
        for one in envelopes:
            if isinstance(one.message, NodeHeartbeat):
                rows.extend(one.message.rows)
                one = replace(one, message=replace(one.message, leaderships=()))
            send(sender, node, channel, [one])

    monkeypatch.setattr(cluster.network, "send", without_leaderships)
    cluster.run(300)
    rows.clear()
    cluster.run(2000)
    assert len(rows) == 2 * 40
    assert cluster.leader().handle.leader() == before


def test_a_live_node_does_not_hide_a_leader_that_has_stopped() -> None:
    """The node keeps sending heartbeats for its other groups."""
    cluster = awake_cluster(6)
    leader, others = cluster.leader(), cluster.followers()
    assert any(leads(leader, group) for group in range(2, 7))
    with leader.runtime.event_scope():
        leader.handle.stop()
        leader.handle._core = None
    cluster.until(lambda: any(node.handle.ready_to_serve for node in others), ms=800)


def test_a_timer_that_an_event_starts_requests_an_earlier_tick() -> None:
    cluster = awake_cluster(1)
    runtime, requests = cluster.followers()[-1].runtime, []
    runtime.tick_soon = lambda: requests.append(True)
    cluster.until(lambda: runtime.heartbeats.due_in_ms > 40)
    assert runtime.tick() > 40
    runtime.connection(cluster.leader().runtime.node, closed=True)
    assert requests == [True]
    assert runtime.tick() == 10


@pytest.mark.parametrize(("late_ms", "preferred_leads"), [(900, True), (3000, False)])
def test_a_new_group_waits_briefly_for_its_preferred_leader(late_ms: int, preferred_leads: bool) -> None:
    cluster = Cluster(options=RuntimeOptions(raft=replace(default_raft(), first_election_delay_ms=1500)))
    preferred, *others = cluster.nodes[1].handle.voters
    for other in others:
        cluster.network.cut(preferred, other)
    cluster.run(late_ms)
    cluster.network.heal()
    assert (cluster.leader().runtime.node == preferred) == preferred_leads


def test_heartbeats_follow_a_pause_of_the_process_at_once() -> None:
    beats = Heartbeats(incarnation=1, beat_ms=50, asleep_beat_ms=100, silence_ms=300, wake=print)
    assert not beats.tick(10, owed_ms=0)
    beats.note_stall()
    assert beats.tick(10, owed_ms=200)
