"""A node tolerates messages for unknown groups, messages from the wrong node and malformed node heartbeats.

Such messages neither change a group's Raft state nor create a group.
"""

import random
from typing import Any

import pytest

from paramserver.consensus.core.interface import (
    CampaignNow,
    Heartbeat,
    HeartbeatResponse,
    Message,
    ReadRequest,
    RejoinRequest,
    Removed,
    VoteRequest,
)
from paramserver.consensus.transport.interface import ROWS_MAX, AsleepRow, Envelope, NodeHeartbeat, NodeHeartbeatAnswer
from tests.unit.consensus.runtime.cluster import Cluster, Node

HUGE = 2**63


def beat(**changes: Any) -> Heartbeat:
    return Heartbeat(**{"sender": 1, "to": 2, "term": 1, "incarnation": 1, "commit": 0, "round": 1, **changes})


def heartbeat_response(**changes: Any) -> HeartbeatResponse:
    return HeartbeatResponse(
        **{"sender": 1, "to": 2, "term": 1, "incarnation": 1, "round": 1, "match_index": 0, **changes}
    )


def quiescent_cluster() -> tuple[Cluster, Node]:
    """Return a cluster with two quiescent groups, and its node 2."""
    cluster = Cluster(groups=2)
    cluster.until(lambda: all(handle.asleep for handle in cluster.handles()), ms=10_000)
    return cluster, cluster.nodes[2]


def raft_states(node: Node) -> list[Any]:
    states = []
    for handle in node.runtime.groups.values():
        status = handle.status().core
        assert status is not None
        states.append((status.role, status.term, status.leader, status.vote, status.commit_index, status.last_index))
    return states


def drop_counts(node: Node) -> dict[str, int]:
    """Return the number of messages that the node and its groups have dropped, by reason."""
    counts = dict(node.runtime.dropped)
    for handle in node.runtime.groups.values():
        for reason, count in handle.status().dropped.items():
            counts[reason] = counts.get(reason, 0) + count
    return counts


def deliver(node: Node, source: int, *envelopes: Envelope) -> dict[str, int]:
    """Deliver envelopes, check that no group changed or was created, and return the new drop counts."""
    before, groups, counts = raft_states(node), set(node.runtime.groups), drop_counts(node)
    node.runtime.received(source, envelopes)
    assert raft_states(node) == before
    assert set(node.runtime.groups) == groups
    return {
        reason: count - counts.get(reason, 0)
        for reason, count in drop_counts(node).items()
        if count != counts.get(reason, 0)
    }


KINDS: dict[type[Message], dict[str, Any]] = {
    Heartbeat: {"commit": 0, "round": 9},
    CampaignNow: {"last_index": 1},
    ReadRequest: {"token": 1},
    Removed: {"index": 1},
    RejoinRequest: {},
    VoteRequest: {"pre": True, "last_index": 1, "last_term": 1},
}


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_message_for_unknown_group_is_dropped(kind: type[Message]) -> None:
    _, node = quiescent_cluster()
    message: Any = kind(sender=1, to=2, term=9, incarnation=1, **KINDS[kind])
    assert deliver(node, 1, Envelope(77, message), Envelope(2**32 - 1, message)) == {"unknown_group": 2}


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("source", [3, 9])
def test_message_from_node_that_does_not_host_sender_is_dropped(kind: type[Message], source: int) -> None:
    _, node = quiescent_cluster()
    message: Any = kind(sender=1, to=2, term=9, incarnation=1, **KINDS[kind])
    assert deliver(node, source, Envelope(1, message)) == {"replica_not_on_node": 1}


def test_heartbeats_with_old_replica_ids_from_unknown_node_are_dropped() -> None:
    """Node 9 sends heartbeats as replicas 0 and 2. Neither ID can belong to a new member, so both are dropped."""
    _, node = quiescent_cluster()
    node.runtime.groups[1]._locations.follow(node.runtime.groups[1].status().configuration)
    dropped = deliver(node, 9, Envelope(1, beat(sender=0)), Envelope(1, beat(sender=2)))
    assert sum(dropped.values()) == 2


GARBAGE = [
    NodeHeartbeat(incarnation=1, rows=(Envelope(77, beat()), Envelope(1, beat(sender=3)), Envelope(1, beat(to=9)))),
    NodeHeartbeat(incarnation=1, rows=(Envelope(1, beat(term=0)), Envelope(2, beat(term=HUGE)))),
    NodeHeartbeat(incarnation=1, rows=(Envelope(1, beat(commit=HUGE)), Envelope(1, beat(incarnation=HUGE)))),
    NodeHeartbeatAnswer(
        incarnation=1, rows=(Envelope(77, heartbeat_response()), Envelope(1, heartbeat_response(sender=3)))
    ),
    NodeHeartbeatAnswer(
        incarnation=1, rows=(Envelope(1, heartbeat_response(match_index=HUGE)), Envelope(1, heartbeat_response(term=0)))
    ),
]


@pytest.mark.parametrize("message", GARBAGE, ids=lambda message: f"{type(message).__name__} {len(message.rows)}")
def test_each_invalid_heartbeat_row_is_dropped_and_counted(message: NodeHeartbeat | NodeHeartbeatAnswer) -> None:
    _, node = quiescent_cluster()
    assert sum(deliver(node, 1, Envelope(0, message)).values()) == len(message.rows)


@pytest.mark.parametrize(
    "message",
    [
        NodeHeartbeat(incarnation=1, asleep=2**32 - 1, asleep_hash=2**64 - 1),
        NodeHeartbeat(incarnation=1, asleep=0, asleep_hash=7),
        NodeHeartbeat(incarnation=1, listed=True),
        NodeHeartbeat(
            incarnation=1,
            asleep=5,
            listed=True,
            asleep_rows=tuple(AsleepRow(group, 1, 2, HUGE, HUGE) for group in range(ROWS_MAX)),
        ),
        NodeHeartbeat(incarnation=1, listed=True, asleep_rows=(AsleepRow(1, 1, 2, 1, 1),) * ROWS_MAX),
        NodeHeartbeatAnswer(incarnation=1, differs=True),
        NodeHeartbeatAnswer(incarnation=1, differing=tuple(range(ROWS_MAX))),
        NodeHeartbeatAnswer(incarnation=1, differing=(2**32 - 1,) * ROWS_MAX),
    ],
    ids=["many", "a hash of none", "an empty list", "a long list", "one many times", "differs", "names", "no name"],
)
@pytest.mark.parametrize("source", [1, 3, 99], ids=["leader", "follower", "stranger"])
@pytest.mark.each_value
def test_invalid_quiescence_report_at_most_wakes_groups(message: Any, source: int) -> None:
    """A node heartbeat misreports the quiescent groups. No election follows, a command still commits, and the groups
    become quiescent again.
    """
    cluster, node = quiescent_cluster()
    deliver(node, source, Envelope(0, message))
    cluster.run(1000)
    assert [handle.leader()[2] for handle in node.runtime.groups.values()] == [1, 1]
    cluster.commit(b"on")
    assert all(other.machine.commands == [b"on"] for other in cluster.nodes.values())
    cluster.until(lambda: all(handle.asleep for handle in cluster.handles()), ms=10_000)


def test_node_heartbeat_nested_in_row_is_dropped() -> None:
    _, node = quiescent_cluster()
    inner = Envelope(1, NodeHeartbeat(incarnation=1, sender=1, to=2, term=1))
    assert deliver(node, 1, Envelope(0, NodeHeartbeat(incarnation=1, rows=(inner,)))) == {"not_for_a_group": 1}


@pytest.mark.parametrize("seed", range(4))
def test_random_node_heartbeats_do_not_crash_node(seed: int) -> None:
    """A node receives 300 heartbeats and responses with random fields. All nodes then still apply a new command."""
    rng = random.Random(seed)

    def number() -> int:
        return rng.choice([0, 1, 2, 3, 4, 2**31, HUGE - 1, HUGE, 2**64 - 1, rng.randrange(8)])

    def noise() -> NodeHeartbeat | NodeHeartbeatAnswer:
        fields = {"sender": number(), "to": number(), "term": rng.choice([0, 1, 1, 1, 2]), "incarnation": 1}
        group = rng.choice([0, 1, 1, 2, 3])
        if rng.random() < 0.5:
            rows = tuple(Envelope(group, beat(**fields, round=number())) for _ in range(rng.randrange(4)))
            listed = tuple(
                AsleepRow(rng.randrange(4), number(), number(), number(), number()) for _ in range(rng.randrange(4))
            )
            return NodeHeartbeat(
                incarnation=rng.choice([1, 1, number()]),
                rows=rows,
                asleep=number(),
                asleep_hash=number(),
                listed=rng.random() < 0.5,
                asleep_rows=listed,
            )
        responses = tuple(
            Envelope(group, heartbeat_response(**fields, match_index=number()), b"note")
            for _ in range(rng.randrange(4))
        )
        return NodeHeartbeatAnswer(
            incarnation=rng.choice([1, 1, number()]),
            rows=responses,
            differs=rng.random() < 0.5,
            differing=tuple(rng.randrange(5) for _ in range(rng.randrange(4))),
        )

    cluster, node = quiescent_cluster()
    for _ in range(300):
        node.runtime.received(rng.choice([1, 3, 9]), [Envelope(number() % 2**32, noise())])
        if rng.random() < 0.3:
            cluster.tick()
    cluster.run(3000)
    cluster.commit(b"still here")
    assert all(other.machine.commands == [b"still here"] for other in cluster.nodes.values())
