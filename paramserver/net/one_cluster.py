"""Determines which cluster a list of server addresses refers to, from the servers' own descriptions.

The result does not depend on the order in which the servers respond.
"""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.common.errors import Reason, Refusal
from paramserver.net.identity import ClusterIdentity
from paramserver.v1 import paramserver_pb2 as pb

HINT = "list only servers that belong to the same cluster"


def identity_of(description: pb.ClusterDescription) -> ClusterIdentity:
    folders = {node.node_uuid for node in description.nodes if node.node_uuid and node.state != pb.NODE_REMOVED}
    return ClusterIdentity(description.cluster, frozenset(folders), description.founding)


def addresses_of(description: pb.ClusterDescription) -> set[str]:
    """Return the addresses of the cluster's current nodes."""
    return {node.address for node in description.nodes if node.state != pb.NODE_REMOVED}


def one_cluster(answers: Mapping[str, pb.ClusterDescription]) -> pb.ClusterDescription:
    """Return the description of the cluster that the responding servers belong to.

    `answers` maps each address to its server's description. An address may have been reassigned to another cluster. For
    example, if a and b describe a cluster of a, b and c, and c describes an unrelated cluster, the first cluster is
    returned and its node c counts as down. If the choice is ambiguous, raise a `Refusal` that lists the cluster of each
    server.
    """
    found: list[tuple[ClusterIdentity, pb.ClusterDescription, list[str]]] = []
    # Start with the newest description, because a server that is waiting to join does not know the other nodes.
    for address, description in sorted(answers.items(), key=lambda one: -one[1].directory):
        identity = identity_of(description)
        for known, _, at in found:
            if known.cluster == identity.cluster and not known.begun_anew(identity):
                at.append(address)
                break
        else:
            found.append((identity, description, [address]))
    if len(found) > 1:
        meant = [one for one in found if answers.keys() <= {*one[2], *addresses_of(one[1])}]
        if len(meant) != 1:
            raise Refusal(
                Reason.INVALID, mixed({address: known for known, _, at in found for address in at}), hint=HINT
            )
        return meant[0][1]
    return found[0][1]


def mixed(clusters: Mapping[str, ClusterIdentity]) -> str:
    """Return a message that lists the cluster of each server."""
    ids = {identity.cluster for identity in clusters.values()}
    again = len(ids) < len(set(clusters.values()))  # A recreated cluster has the same id as the original.
    told = [
        f"{address} to {identity}" + (f" with data directories {_folders(identity)}" if again else "")
        for address, identity in sorted(clusters.items())
    ]
    return f"the servers belong to different clusters: {', '.join(told)}"


def _folders(identity: ClusterIdentity) -> str:
    return "+".join(folder.hex()[:6] for folder in sorted(identity.folders)[:3]) or "unknown"
