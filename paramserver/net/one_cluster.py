"""Which cluster a list of servers means, by what each says of itself.

Invariant: the answer does not depend on who answers first. Must not know: how servers are asked.
"""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.common.errors import Reason, Refusal
from paramserver.net.identity import ClusterIdentity
from paramserver.v1 import paramserver_pb2 as pb

HINT = "name servers of one cluster only"


def identity_of(description: pb.ClusterDescription) -> ClusterIdentity:
    folders = {node.node_uuid for node in description.nodes if node.node_uuid and node.state != pb.NODE_REMOVED}
    return ClusterIdentity(description.cluster, frozenset(folders))


def addresses_of(description: pb.ClusterDescription) -> set[str]:
    """Where the cluster's nodes are."""
    return {node.address for node in description.nodes if node.state != pb.NODE_REMOVED}


def one_cluster(answers: Mapping[str, pb.ClusterDescription]) -> pb.ClusterDescription:
    """The cluster that the servers at these addresses belong to, as one of them describes it. Where a node of it should
    be and another cluster answers, the address was given away, and the node is missed. Raises `Refusal`, which says
    which server belongs to which cluster, when more than one may be meant."""
    found: list[tuple[ClusterIdentity, pb.ClusterDescription, list[str]]] = []
    # The newest knowledge first: a server that waits to be admitted does not know where the others are.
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
    """Which server belongs to which cluster, in words."""
    ids = {identity.cluster for identity in clusters.values()}
    again = len(ids) < len(set(clusters.values()))  # one of them was begun anew: its id tells nothing
    told = [
        f"{address} to {identity}" + (f" of data folders {_folders(identity)}" if again else "")
        for address, identity in sorted(clusters.items())
    ]
    return f"the servers belong to different clusters: {', '.join(told)}"


def _folders(identity: ClusterIdentity) -> str:
    return "+".join(folder.hex()[:6] for folder in sorted(identity.folders)[:3]) or "unknown"
