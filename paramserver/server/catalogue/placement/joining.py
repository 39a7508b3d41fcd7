"""Chooses the number of a server that joins automatically (I9 joining). The function is pure."""

from __future__ import annotations

from collections.abc import Collection

from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue.placement.records import Placement, Reshape
from paramserver.server.catalogue.state import NodeRecord, NodeState


def assign(
    placement: Placement, founders: Collection[NodeId], address: str, uuid: bytes
) -> tuple[NodeId, Reshape | None]:
    """Return the server's number, and the command that records it unless nothing must be recorded.

    A server at the address of a known node gets that node's number. It is either repeating its request, or it succeeds
    that node's machine and waits like a wiped server. Otherwise it gets the number of an expired node, so that the
    records stay as few as the nodes that existed at one time.
    """
    nodes = placement.nodes.values()
    for node in nodes:
        if node.address == address and node.state is not NodeState.REMOVED:
            return node.node, None
    expired = [node.node for node in nodes if node.expires and node.state is NodeState.REMOVED]
    number = min(expired, default=max({*founders, *placement.nodes}) + 1)
    return number, Reshape(f"node {number} joins", (NodeRecord(number, address, uuid, expires=True),))
