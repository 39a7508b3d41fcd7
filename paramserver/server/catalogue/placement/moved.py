"""Keeps the recorded addresses current. An address is only a hint: a node is identified by its data directory.

An address is recorded only after a server has responded there with its directory's uuid. Any other node that was
recorded there has evidently left, so its address becomes unknown until it reports a new one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from typing import TypeAlias

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue.placement.observations import NodeClient
from paramserver.server.catalogue.placement.records import Reshape
from paramserver.server.catalogue.state import NodeRecord, NodeState

Told: TypeAlias = "Mapping[NodeId, tuple[bytes, str]]"
"""For each node, the uuid of its data directory and the address that it reports for itself."""


def unknown_address(node: NodeId) -> str:
    """Return what is recorded for a node that has lost its address. Every release reads it as a host that is down."""
    return f"unknown-{node}.invalid:1"


def has_lost_address(node: NodeRecord) -> bool:
    return node.address == unknown_address(node.node)


def with_addresses(nodes: Mapping[NodeId, NodeRecord], records: Sequence[NodeRecord]) -> tuple[NodeRecord, ...]:
    """Return the records for a `Reshape`, after those of the nodes that lose their addresses to them."""
    taken = {record.address for record in records}
    former = [
        node for _, node in sorted(nodes.items()) if node.address in taken and node.state is not NodeState.REMOVED
    ]
    return (*(replace(node, address=unknown_address(node.node)) for node in former), *records)


async def find(
    nodes: Mapping[NodeId, NodeRecord], told: Told, sure: Container[NodeId], node_client: NodeClient
) -> Told:
    """Return the nodes that respond at the address that they report, and no longer at their recorded one.

    `sure` lists the nodes that have certainly moved. Their old addresses are not checked, because a response there
    would be misleading: if this cluster was started from copied data directories, the original cluster may still
    respond.
    """

    async def has_moved(node: NodeRecord) -> bool:
        may_have_stayed = node.node not in sure and not has_lost_address(node)
        if may_have_stayed and await _answers(node, node.address, node_client):
            return False
        return await _answers(node, told[node.node][1], node_client)

    elsewhere = _elsewhere(nodes, told)
    moved = await asyncio.gather(*map(has_moved, elsewhere))
    return {node.node: told[node.node] for node, is_moved in zip(elsewhere, moved, strict=True) if is_moved}


def recording(nodes: Mapping[NodeId, NodeRecord], moved: Told) -> Reshape | None:
    """Return the command that records the result of `find` in the current records, or None if nothing changes."""
    records = [replace(node, address=moved[node.node][1]) for node in _elsewhere(nodes, moved)]
    why = f"moved: {', '.join(f'{node.node}={node.address}' for node in records)}"[:200]
    return Reshape(why, with_addresses(nodes, records)) if records else None


def _elsewhere(nodes: Mapping[NodeId, NodeRecord], told: Told) -> list[NodeRecord]:
    members = [node for node in nodes.values() if node.state is not NodeState.REMOVED and node.node in told]
    return [one for one in members if told[one.node][0] == one.node_uuid and told[one.node][1] not in ("", one.address)]


async def _answers(node: NodeRecord, address: str, node_client: NodeClient) -> bool:
    try:
        found = await node_client.identify(address)
    except Refusal:
        return False
    return (found.node, found.node_uuid) == (node.node, node.node_uuid)
