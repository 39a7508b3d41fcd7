"""Defines which nodes matter. `health`, `status`, `rebalance`, the metrics and the alerts all use this definition."""

from __future__ import annotations

from collections.abc import Container, Iterable

from paramserver.consensus.core.interface import NodeId


def nodes_that_matter(
    nodes: Iterable[NodeId], responding: Container[NodeId], holders: Container[NodeId]
) -> set[NodeId]:
    """Return the nodes that respond or have a replica.

    The others are dead spares. Every healed preemption leaves one behind, and no group depends on it.
    """
    return {node for node in nodes if node in responding or node in holders}
