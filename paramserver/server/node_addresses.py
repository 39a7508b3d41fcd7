"""Where the nodes of a cluster are, as far as a node can know it without group 0.

Must not know: what is done with it.
"""

from __future__ import annotations

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.storage.identity import NodeIdentity
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.server.catalogue.placement.moved import Told
from paramserver.server.rpc.groups import Groups


def told(folder: NodeIdentity, address: str, introductions: Introductions, groups: Groups) -> tuple[Told, set[NodeId]]:
    """Where nodes say they are, `address` being this one's; and which of them were listed elsewhere before."""
    folders = folder.peers
    said = {node: (folders[node], place) for node, place in introductions.addresses.items() if node in folders}
    return {**groups.moved, **said, folder.node: (folder.uuid, address)}, set(groups.moved)
