"""`NodeRuntime`: proposal outcomes, batching, failover, process pauses and invalid messages."""

import pytest

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import AppendRequest, Heartbeat, Role, VoteRequest
from paramserver.consensus.runtime import NodeRuntime, RuntimeOptions
from paramserver.consensus.runtime.group.outbox import channel_of
from paramserver.consensus.runtime.interface import Committed, Refused, Unknown
from paramserver.consensus.storage.interface import Recovery
from paramserver.consensus.transport.interface import Channel, Envelope
from tests.unit.consensus.runtime.cluster import Cluster, Journal, Listener


def test_three_nodes_elect_replicate_and_apply_everywhere() -> None:
    """A proposal returns Committed with the state machine's result, and all three nodes apply it."""
    cluster = Cluster()
    leader = cluster.leader()
    outcomes = cluster.propose(b"one")
    cluster.run(100)
    assert [type(outcome) for outcome in outcomes] == [Committed]
    assert outcomes[0].result == 1
    assert all(node.machine.commands == [b"one"] for node in cluster.nodes.values())
    assert leader.listener.of("leading") == [("leading", leader.handle.leader()[2])]


def test_a_calm_group_is_not_asked_for_work_after_every_tick(monkeypatch) -> None:
    cluster = Cluster()
    kind, asked = type(cluster.leader().handle), []
    process_ready = kind.process_ready
    monkeypatch.setattr(kind, "process_ready", lambda handle: (asked.append(handle), process_ready(handle)))
    cluster.run(1000)
    assert 0 < max(map(asked.count, cluster.handles())) < 100


def test_single_node_commits_proposal() -> None:
    cluster = Cluster(nodes=1)
    outcomes = cluster.propose(b"alone")
    cluster.quiet()
    assert isinstance(outcomes[0], Committed)


def test_the_preferred_replica_leads_first() -> None:
    cluster = Cluster()
    assert cluster.leader().runtime.node == 1


def test_leading_callback_waits_until_no_op_is_applied() -> None:
    """While the apply thread is blocked, the new leader's listener is not called. Afterwards it is called once."""
    cluster = Cluster()
    for node in cluster.nodes.values():
        node.threads.held.add("apply")
    cluster.until(lambda: any(n.handle.status().core.role is Role.LEADER for n in cluster.nodes.values()))
    cluster.run(200)
    assert all(node.listener.of("leading") == [] for node in cluster.nodes.values())
    for node in cluster.nodes.values():
        node.threads.held.clear()
    leader = cluster.leader()
    assert len(leader.listener.of("leading")) == 1


def test_follower_rejects_proposal_with_leader_hint() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    follower = cluster.followers()[0]
    outcomes = cluster.propose(b"x", at=follower)
    assert outcomes == [Refused(leader.runtime.node, leader.handle.leader()[2])]


def test_proposal_above_pending_limit_is_rejected_as_busy() -> None:
    """With a limit of two pending proposals, the third is rejected immediately. Each of the three gets exactly one
    outcome.
    """
    cluster = Cluster(options=RuntimeOptions(proposals_max=2))
    leader = cluster.leader()
    outcomes = [cluster.propose(b"x", at=leader) for _ in range(3)]
    assert [bool(outcome) for outcome in outcomes] == [False, False, True]
    assert outcomes[2][0] == Refused(leader.runtime.node, leader.handle.leader()[2], busy=True)
    cluster.run(100)
    assert all(len(outcome) == 1 for outcome in outcomes)


def test_lagging_state_machine_applies_backpressure() -> None:
    """With its apply thread blocked, a follower drops appends and a leader rejects proposals as busy. This limits
    the log, which cannot be compacted before it is applied.
    """
    cluster = Cluster(options=RuntimeOptions(applying_bytes_max=20_000))
    leader, follower = cluster.leader(), cluster.followers()[0]
    follower.threads.held.add("apply")
    for _ in range(100):
        cluster.propose(bytes(1000), at=leader)
        cluster.quiet()
    assert len(leader.machine.commands) == 100
    status = follower.handle.status().core
    assert status is not None
    assert status.last_index < 60
    assert follower.runtime.dropped["applying_too_much"] > 0
    follower.threads.held.clear()
    cluster.run(1000)
    assert len(follower.machine.commands) == 100
    leader.threads.held.add("apply")
    outcomes = []
    for _ in range(30):
        outcomes.append(cluster.propose(bytes(1000), at=leader))
        cluster.quiet()
    rejections = [outcome[0] for outcome in outcomes if outcome]
    assert rejections == [Refused(leader.runtime.node, leader.handle.leader()[2], busy=True)] * len(rejections)
    assert 5 <= len(rejections) <= 15
    leader.threads.held.clear()
    cluster.run(100)
    cluster.commit(b"on")
    assert leader.machine.commands[-1] == b"on"


def test_oversized_proposal_is_rejected() -> None:
    cluster = Cluster(options=RuntimeOptions(proposal_bytes_max=10))
    leader = cluster.leader()
    assert cluster.propose(bytes(11), at=leader) == [Refused(0, leader.handle.leader()[2])]
    assert leader.runtime.dropped["proposal_too_long"] == 1


def test_burst_of_tiny_commands_is_replicated() -> None:
    """All nodes apply 10,000 empty commands that were proposed in one batch."""
    cluster = Cluster()
    leader = cluster.leader()
    with leader.runtime.event_scope():
        for _ in range(10_000):
            cluster.propose(b"", at=leader)
    cluster.run(100)
    assert all(len(node.machine.commands) == 10_000 for node in cluster.nodes.values())


def test_proposals_at_partitioned_leader_get_one_unknown_outcome() -> None:
    """Each pending proposal returns Unknown when the leader steps down, and gets no second outcome after the
    partition.
    """
    cluster = Cluster()
    leader = cluster.leader()
    for node in cluster.members:
        if node != leader.runtime.node:
            cluster.network.cut(leader.runtime.node, node)
    outcomes = [cluster.propose(b"lost?", at=leader) for _ in range(5)]
    cluster.run(2000)
    assert all(len(outcome) == 1 and isinstance(outcome[0], Unknown) for outcome in outcomes)
    assert leader.listener.of("deposed")
    cluster.network.heal()
    cluster.run(2000)
    assert all(len(outcome) == 1 for outcome in outcomes)
    states = {tuple(node.machine.commands) for node in cluster.nodes.values()}
    assert len(states) == 1


def test_stop_completes_pending_proposal_as_unknown() -> None:
    """Stopping also rejects new proposals. A write that completes afterwards produces no second outcome."""
    cluster = Cluster()
    leader = cluster.leader()
    outcomes = cluster.propose(b"x", at=leader)
    leader.runtime.stop()
    assert [type(outcome) for outcome in outcomes] == [Unknown]
    assert cluster.propose(b"y", at=leader) == [Refused(0, 0)]
    leader.writer.work()
    leader.threads.work()
    assert len(outcomes) == 1


def test_committed_entries_are_applied_in_one_job() -> None:
    """Fifty entries that commit together produce one job on the apply thread and one `applied` callback."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.quiet()
    leader.threads.held.add("apply")
    with leader.runtime.event_scope():
        for number in range(50):
            cluster.propose(b"%d" % number, at=leader)
    cluster.quiet()
    assert len(leader.threads.queues["apply"]) == 1
    leader.threads.held.clear()
    cluster.quiet()
    assert len(leader.listener.of("applied")[-1][1]) == 50


def test_batched_proposals_cause_one_send_per_peer() -> None:
    """Ten proposals are made in one input batch. The leader sends to each follower once, on the bulk channel."""
    cluster = Cluster()
    leader = cluster.leader()
    sent = []
    leader.runtime._transport.send = lambda node, channel, envelopes: sent.append((node, channel, len(envelopes)))
    with leader.runtime.event_scope():
        for _ in range(10):
            cluster.propose(b"x", at=leader)
    others = [node for node in cluster.members if node != leader.runtime.node]
    assert sorted(node for node, channel, _ in sent) == others
    assert {channel for _, channel, _ in sent} == {Channel.BULK}


def test_entries_are_sent_before_write_and_outcome_waits_for_it() -> None:
    """A leader with a blocked disk replicates and commits an entry, but returns Committed only after its own write."""
    cluster = Cluster()
    leader = cluster.leader()
    for node in cluster.nodes.values():
        node.writer.held = True
    outcomes = cluster.propose(b"x", at=leader)
    before = cluster.network.delivered
    cluster.quiet()
    assert cluster.network.delivered > before
    assert outcomes == []
    # The entry becomes durable on both followers, so it commits. The leader cannot apply it yet.
    for node in cluster.followers():
        node.writer.held = False
    cluster.quiet()
    assert leader.handle.status().core.commit_index == leader.handle.status().core.last_index
    assert outcomes == []
    leader.writer.held = False
    cluster.quiet()
    assert isinstance(outcomes[0], Committed)


def test_killed_leader_is_replaced_before_election_timeout() -> None:
    """The closed connections trigger an election within 100 ms. The old leader catches up after a restart."""
    cluster = Cluster()
    leader = cluster.leader()
    cluster.commit(b"before")
    cluster.kill(leader.runtime.node)
    took_ms = cluster.until(lambda: any(node.handle.ready_to_serve for node in cluster.nodes.values()))
    assert took_ms <= 100
    outcomes = cluster.propose(b"after")
    cluster.run(100)
    assert isinstance(outcomes[0], Committed)
    cluster.restart(leader.runtime.node)
    cluster.run(500)
    assert {tuple(node.machine.commands) for node in cluster.nodes.values()} == {(b"before", b"after")}


def test_log_is_replayed_exactly_once_after_power_failure() -> None:
    """All nodes lose power. After the restart, each state machine holds the 20 committed commands in order."""
    cluster = Cluster()
    cluster.commit(*(b"%d" % number for number in range(20)))
    for node in list(cluster.nodes):
        cluster.crash(node)
    for node in cluster.members:
        cluster.start(node)
    cluster.leader()
    cluster.run(200)
    expected = [b"%d" % number for number in range(20)]
    assert all(node.machine.commands == expected for node in cluster.nodes.values())


# --- stalls (C1 timing) ----------------------------------------------------------------------------------------------


def test_resumed_follower_reads_messages_before_campaigning() -> None:
    """A follower pauses for five seconds while heartbeats queue up. It resumes without causing an election."""
    cluster = Cluster()
    leader = cluster.leader()
    term = leader.handle.leader()[2]
    paused = cluster.followers()[0]
    # Pause the follower. The other nodes keep running, and their messages to it are queued.
    del cluster.nodes[paused.runtime.node]
    cluster.network.held |= {(paused.runtime.node, channel) for channel in Channel}
    cluster.run(5000)
    cluster.nodes[paused.runtime.node] = paused
    paused.runtime.tick()
    assert paused.runtime.stalls == 1
    assert paused.handle.status().core.role is Role.FOLLOWER
    cluster.network.release()
    cluster.quiet()
    cluster.run(1000)
    assert leader.handle.ready_to_serve
    assert leader.handle.leader()[2] == term


def test_long_pause_counts_as_one_election_timeout() -> None:
    """An isolated follower's clock jumps by 60 s. It campaigns only after the rest of its randomized timeout."""
    cluster = Cluster()
    leader = cluster.leader()
    paused = cluster.followers()[0]
    for node in list(cluster.nodes):
        if cluster.nodes[node] is not paused:
            cluster.network.cut(node, paused.runtime.node)
    cluster.clock.now += 60_000
    paused.runtime.tick()
    assert paused.handle.status().core.role is Role.FOLLOWER
    cluster.clock.now += 10
    paused.runtime.tick()
    # The second voter waits an extra 150 ms plus jitter, so its timer has not expired yet.
    assert paused.handle.status().core.role is Role.FOLLOWER
    for _ in range(31):
        cluster.clock.now += 10
        paused.runtime.tick()
    assert paused.handle.status().core.role is Role.PRE_CANDIDATE
    assert leader.handle.status().core.role is Role.LEADER


def test_election_starts_even_if_every_tick_is_late() -> None:
    cluster = Cluster()
    cluster.until(lambda: True)
    for _ in range(20):
        cluster.tick(ms=200)
    assert any(node.handle.status().core.term > 0 for node in cluster.nodes.values())


# --- unknown senders ------------------------------------------------------------------------------------------------


def test_message_for_unknown_group_or_from_wrong_node_is_dropped() -> None:
    """Each such heartbeat is counted by reason, and its higher term is not adopted."""
    cluster = Cluster()
    follower = cluster.followers()[0]
    term = follower.handle.leader()[2]
    beat = Heartbeat(sender=1, to=follower.runtime.node, term=term + 1, incarnation=1, commit=0, round=1)
    follower.runtime.received(1, [Envelope(99, beat)])
    follower.runtime.received(7, [Envelope(1, beat)])
    follower.runtime.received(3 if follower.runtime.node == 2 else 2, [Envelope(1, beat)])
    assert follower.runtime.dropped["unknown_group"] == 1
    assert follower.runtime.dropped["replica_not_on_node"] == 2
    assert follower.handle.leader()[2] == term


@pytest.mark.parametrize("change", [{"term": 2**64 - 1}, {"to": 9}, {"sender": 8}])
def test_invalid_vote_request_changes_nothing(change: dict[str, int]) -> None:
    """A request with an out-of-range term or a wrong recipient changes nothing, even with `transfer` set, which
    overrides a live leader. The same request with valid fields wins the follower's vote.

    An unknown sender may be a new member, so its request is ignored only because the leader is alive.
    """
    cluster = Cluster()
    follower, candidate = cluster.followers()
    before = follower.handle.status().core
    valid = {"sender": candidate.runtime.node, "to": follower.runtime.node, "term": before.term + 1, "incarnation": 1}

    def request_vote(values: dict[str, int], *, transfer: bool) -> None:
        message = VoteRequest(**values, pre=False, last_index=2**40, last_term=before.term, transfer=transfer)
        for node in (1, 2, 3):
            follower.runtime.received(node, [Envelope(1, message)])

    request_vote(valid | change, transfer=False)
    if "sender" not in change:
        request_vote(valid | change, transfer=True)
    assert follower.handle.status().core == before

    request_vote(valid, transfer=True)
    after = follower.handle.status().core
    assert (after.term, after.vote) == (before.term + 1, candidate.runtime.node)


# --- notes, connections, listeners ----------------------------------------------------------------------------------


def test_follower_notes_reach_leader_with_responses() -> None:
    """The leader's listener receives each follower's note, which is application data attached to its responses."""
    cluster = Cluster()
    leader = cluster.leader()
    for node in cluster.followers():
        node.listener.own_note = b"digest of %d" % node.runtime.node
    cluster.run(100)
    assert set(leader.listener.notes) == {
        (node.runtime.node, b"digest of %d" % node.runtime.node) for node in cluster.followers()
    }


def test_oversized_note_is_dropped_and_counted() -> None:
    """A follower offers a 5,000-byte note. It is counted as too long and never reaches the leader."""
    cluster = Cluster()
    leader = cluster.leader()
    follower = cluster.followers()[0]
    follower.listener.own_note = bytes(5000)
    cluster.run(100)
    assert follower.runtime.dropped["note_too_long"] > 0
    assert leader.listener.notes == []


def test_listener_exception_is_fatal() -> None:
    """An exception in the `leading` callback propagates and is passed to the fatal-error handler once."""
    cluster = Cluster(nodes=1)
    node = cluster.nodes[1]
    seen: list[BaseException] = []
    node.runtime.event_scope().fatal = seen.append

    def broken(term: int) -> None:
        raise KeyError("a bug")

    node.listener.leading = broken  # type: ignore[method-assign]
    with pytest.raises(KeyError):
        cluster.run(2000)
    assert len(seen) == 1


def test_corrupted_group_does_not_start_and_reports_reason() -> None:
    """Recovery reports corruption. The group has no core, exposes the reason in `problem`, and rejects proposals."""
    cluster = Cluster(nodes=1)
    recovery = Recovery(incarnation=1, groups={}, damage="segment 7: record at 4096 does not verify")
    node = cluster.nodes[1]
    runtime = NodeRuntime(
        node=1,
        recovery=recovery,
        writer=node.writer,
        snapshots=node.snapshots,
        threads=node.threads,
        transport=cluster.network.transport(1),
        clock=cluster.clock,
        random=lambda group: cluster.random,
    )
    handle = runtime.add_group(
        group=5, replica=1, configuration=cluster.configuration, nodes={1: 1}, machine=Journal(), listener=Listener()
    )
    runtime.start()
    assert handle.status().core is None
    assert handle.problem == "segment 7: record at 4096 does not verify"
    outcomes: list[object] = []
    handle.propose(b"x", crc32c(b"x"), outcomes.append)
    assert outcomes == [Refused(0, 0)]


def test_options_validation_reports_all_problems() -> None:
    problems = RuntimeOptions(tick_ms=0, transfers_max=-1).validate()
    assert [problem.split()[0] for problem in problems] == ["tick_ms", "transfers_max"]
    assert RuntimeOptions(stall_ms=5).validate()
    assert RuntimeOptions().validate() == []


def test_appends_use_bulk_channel_and_heartbeats_use_control() -> None:
    assert channel_of(Heartbeat(sender=1, to=2, term=1, incarnation=1, commit=0, round=0)) is Channel.CONTROL
    # Empty appends use the bulk channel too, so that all appends stay in order.
    request = AppendRequest(sender=1, to=2, term=1, incarnation=1, previous_index=0, previous_term=0, commit=0)
    assert channel_of(request) is Channel.BULK
