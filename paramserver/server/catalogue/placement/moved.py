"""Detects nodes that were restarted at an address that differs from the one in the cluster's metadata.

A new address is recorded only after the node has responded there with its number and the uuid of its data directory.
The old address is kept while the node still responds there, even if the node reports another address.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Mapping
from dataclasses import replace
from typing import TypeAlias

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue.placement.observations import NodeClient
from paramserver.server.catalogue.placement.records import Reshape
from paramserver.server.catalogue.state import NodeRecord, NodeState

Told: TypeAlias = "Mapping[NodeId, tuple[bytes, str]]"
"""For each node, the uuid of its data directory and the address that it reports for itself."""


async def find(
    nodes: Mapping[NodeId, NodeRecord], told: Told, sure: Container[NodeId], node_client: NodeClient
) -> Reshape | None:
    """Return the command that records the new addresses, or None if no node has moved.

    `sure` lists the nodes that have certainly moved. Their old addresses are not checked, because a response there
    would be misleading: if this cluster was started from copied data directories, the original cluster may still
    respond.
    """
    elsewhere = [
        (node, told[node.node][1])
        for node in nodes.values()
        if node.state is not NodeState.REMOVED and told.get(node.node, (b"", ""))[0] == node.node_uuid
    ]
    moved = [(node, address) for node, address in elsewhere if address and address != node.address]

    async def followed(node: NodeRecord, address: str) -> NodeRecord | None:
        if node.node not in sure and await _answers(node, node.address, node_client):
            return None
        return replace(node, address=address) if await _answers(node, address, node_client) else None

    found = [node for node in await asyncio.gather(*(followed(*one) for one in moved)) if node is not None]
    if not found:
        return None
    # Two nodes may have swapped addresses, and addresses must be unique. Each node therefore gets a placeholder first.
    leaving = [replace(node, address=f"moving-{node.node}:1") for node in found]
    return Reshape(f"moved: {', '.join(f'{node.node}={node.address}' for node in found)}"[:200], (*leaving, *found))


async def _answers(node: NodeRecord, address: str, node_client: NodeClient) -> bool:
    try:
        found = await node_client.identify(address)
    except Refusal:
        return False
    return (found.node, found.node_uuid) == (node.node, node.node_uuid)
