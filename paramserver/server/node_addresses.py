"""Collects the nodes' current addresses from sources that do not depend on the metadata group."""

from __future__ import annotations

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.storage.identity import NodeIdentity
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.server.catalogue.placement.moved import Told
from paramserver.server.rpc.groups import Groups


def told(folder: NodeIdentity, address: str, introductions: Introductions, groups: Groups) -> tuple[Told, set[NodeId]]:
    """Return each node's (data directory uuid, address), and the nodes whose configured address has changed.

    The address that a node reports for itself takes precedence. `address` is this node's own address.
    """
    folders = folder.peers
    said = {node: (folders[node], place) for node, place in introductions.addresses.items() if node in folders}
    return {**groups.moved, **said, folder.node: (folder.uuid, address)}, set(groups.moved)
