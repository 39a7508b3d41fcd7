"""Helpers that create, reconfigure and delete replicas in a test cluster."""

from typing import Any

from paramserver.consensus.core.interface import Configuration, Home, MembershipChange
from paramserver.consensus.runtime.interface import (
    Committed,
    Outcome,
    ReplicaCreated,
)
from tests.unit.consensus.runtime.cluster import Cluster, Node

LATER = 65536
"""The first ID for replicas that are created after bootstrap."""


def home(replica: int, node: int) -> Home:
    return Home(replica, node, bytes([node]) * 16, f"host-{node}:7000")


def learner_of(*voters: int, replica: int = LATER, node: int = 4) -> Configuration:
    """Return a configuration with the given voters and one learner."""
    return Configuration(voters, (replica,), homes=(home(replica, node),), next_replica=replica + 1)


def change(cluster: Cluster, voters: tuple[int, ...], learners: tuple[int, ...] = (), *homes: Home) -> list[Outcome]:
    """Propose a membership change, and return the list to which its outcome will be appended."""
    outcomes: list[Outcome] = []
    cluster.leader().handle.propose_membership(MembershipChange(voters, learners, homes), outcomes.append)
    return outcomes


def with_a_learner() -> tuple[Cluster, Node]:
    """Return a cluster with three voters, and its node 4, which hosts an up-to-date learner."""
    cluster = Cluster()
    cluster.commit(b"one", b"two")
    joined = cluster.join(4)
    created = cluster.create(4, LATER, learner_of(1, 2, 3))
    outcomes = change(cluster, (1, 2, 3), (LATER,), home(LATER, 4))
    cluster.run(300)
    assert created == [ReplicaCreated(1, LATER)]
    assert [type(outcome) for outcome in outcomes] == [Committed]
    return cluster, joined


def delete(node: Node, replica: int) -> list[Any]:
    outcomes: list[Any] = []
    node.runtime.delete_replica(1, replica, outcomes.append)
    return outcomes
