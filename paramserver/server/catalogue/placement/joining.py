"""Chooses the number of a server that joins automatically (I9 joining). The function is pure."""

from __future__ import annotations

from collections.abc import Collection

from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue.placement.moved import with_addresses
from paramserver.server.catalogue.placement.records import Placement, Reshape
from paramserver.server.catalogue.state import NodeRecord, NodeState


def assign(
    placement: Placement, founders: Collection[NodeId], address: str, uuid: bytes
) -> tuple[NodeId, Reshape | None]:
    """Return the server's number, and the command that records it unless the server is repeating its request.

    A new data directory never gets the number of a member, whatever its address. It gets the number of an expired node
    if there is one, so that the records stay as few as the nodes that existed at one time.
    """
    nodes = placement.nodes.values()
    for node in nodes:
        if node.node_uuid == uuid and node.state is not NodeState.REMOVED:
            return node.node, None
    expired = [one.node for one in nodes if one.expires and one.state is NodeState.REMOVED and one.node_uuid != uuid]
    number = min(expired, default=max({*founders, *placement.nodes}) + 1)
    record = NodeRecord(number, address, uuid, expires=True)
    return number, Reshape(f"node {number} joins", with_addresses(placement.nodes, [record]))
