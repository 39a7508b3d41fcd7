"""Losing and regaining a majority of the nodes.

Without a majority, writes and reads fail explicitly. The group then recovers automatically and loses no acknowledged
write.
"""

import pytest

from paramserver.consensus.core.interface import Role
from paramserver.consensus.runtime.interface import Committed, Outcome, ReadIndex, ReadOutcome, Refused, Unknown
from tests.unit.consensus.runtime.cluster import Cluster, Node


def read(node: Node) -> list[ReadOutcome]:
    outcomes: list[ReadOutcome] = []
    node.handle.read_index(outcomes.append)
    return outcomes


def without_majority(*, of: str) -> tuple[Cluster, Node, list[Outcome]]:
    """Crash all nodes except one with the role `of`, and propose a command there.

    Returns the cluster, the surviving node and the proposal's outcome list.
    """
    cluster = Cluster()
    cluster.commit(*(b"%d" % number for number in range(20)))
    leader = cluster.leader()
    survivor = leader if of == "leader" else cluster.followers()[0]
    for node in list(cluster.nodes):
        if node != survivor.runtime.node:
            cluster.crash(node)
    return cluster, survivor, cluster.propose(b"while it broke", at=survivor)


def test_surviving_leader_steps_down_and_rejects_writes() -> None:
    """The pending proposal returns Unknown. A later one is rejected without a leader hint."""
    cluster, survivor, in_flight = without_majority(of="leader")
    cluster.run(1000)
    assert survivor.handle.status().core.role is not Role.LEADER  # type: ignore[union-attr]
    assert [type(outcome) for outcome in in_flight] == [Unknown], "the pending write may or may not commit"
    (rejection,) = cluster.propose(b"later", at=survivor)
    assert isinstance(rejection, Refused)
    assert rejection.leader == 0, "there is no leader to redirect to"


@pytest.mark.parametrize("of", ["leader", "follower"])
def test_reads_are_rejected_without_majority(of: str) -> None:
    """Both linearizable and `bounded(d)` reads need a read index. The survivor rejects each request with a reason."""
    cluster, survivor, _ = without_majority(of=of)
    early = read(survivor)
    cluster.run(1000)
    late = read(survivor)
    cluster.run(1000)
    for outcomes in (early, late):
        (outcome,) = outcomes
        assert isinstance(outcome, Refused)
        assert outcome.reason
    assert survivor.machine.commands == [b"%d" % number for number in range(20)], "the local state must stay readable"


def test_read_index_reports_age_and_requires_confirmation() -> None:
    """A follower's read index has an age no greater than the elapsed time. A partitioned leader rejects the read
    instead (R3 bounded-reads).
    """
    cluster = Cluster()
    cluster.commit(b"x")
    leader, follower = cluster.leader(), cluster.followers()[0]
    outcomes = read(follower)
    started_ms = cluster.clock.now
    cluster.run(200)
    (response,) = outcomes
    assert isinstance(response, ReadIndex)
    assert 0 <= response.age_ms <= cluster.clock.now - started_ms
    assert response.index <= follower.handle.status().core.applied_index  # type: ignore[union-attr]
    for node in cluster.members:
        if node != leader.runtime.node:
            cluster.network.cut(leader.runtime.node, node)
    stale = read(leader)
    cluster.run(5000)
    assert [type(outcome) for outcome in stale] == [Refused], "an unconfirmed read must be rejected"


@pytest.mark.parametrize("of", ["leader", "follower"])
def test_group_recovers_with_all_acknowledged_writes(of: str) -> None:
    """The crashed majority restarts, and reads and writes succeed again. All 20 acknowledged commands survive, and
    the interrupted one is applied at most once.
    """
    cluster, survivor, in_flight = without_majority(of=of)
    cluster.run(3000)
    for node in cluster.members:
        if node != survivor.runtime.node:
            cluster.restart(node)
    cluster.run(2000)
    outcomes = cluster.propose(b"after")
    cluster.run(500)
    assert isinstance(outcomes[0], Committed)
    (commands,) = {tuple(node.machine.commands) for node in cluster.nodes.values()}
    assert commands[:20] == tuple(b"%d" % number for number in range(20))
    assert commands.count(b"while it broke") <= 1
    assert commands[-1] == b"after"
    assert not any(isinstance(outcome, Committed) for outcome in in_flight)
    responses = read(cluster.followers()[0])
    cluster.run(200)
    assert isinstance(responses[0], ReadIndex)
