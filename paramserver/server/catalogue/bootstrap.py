"""Derives a new cluster's id and the members of its Raft groups from the list of nodes.

These are pure functions of the member list, the cluster's `--token` and the number of groups. Nodes that start with the
same arguments therefore agree without communicating, and nodes with other arguments get a different cluster id. The
preferred leaders are spread evenly over the nodes, and so are the replicas that take over when a leader fails.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import NamedTuple

from paramserver.consensus.core.interface import Configuration, GroupId, NodeId

CATALOGUE_GROUP: GroupId = 0
REPLICA_COUNTS = (3, 5)
"""The values of the cluster's setting for the number of replicas per group (I17 one-replica-count)."""
REPLICAS_MIN = REPLICA_COUNTS[0]
"""The smallest group that survives a failure. It is also the default."""
_FIRST_CATALOGUE_VOTERS, _FIRST_DATA_VOTERS = 5, 3
"""The sizes at which groups are founded. Nodes derive a group's first members again at each start, so these sizes
must never change. Healing takes the groups from there to the cluster's setting.
"""
NODES_MAX = 64
"""The maximum length of the member list."""
CLUSTER_ID_BYTES = 16
GROUPS_MAX = 256
"""The maximum number of data groups. Each group adds heartbeats, timers and work in every flush."""
GROWTH_SERVERS = 12
"""The number of data groups is fixed when a cluster is created, so a new cluster creates enough groups to grow to this
many servers. This is the default of `--grow-to` in `launch --hosts` and in the Helm chart.
"""


def cluster_id(members: Mapping[NodeId, str], token: str, groups: int = 0) -> bytes:
    """Return the 16-byte id of the cluster with this member list, token and number of data groups.

    If `groups` is 0, the cluster has one data group per member.
    """
    digest = hashlib.sha256(b"paramserver/1\0")
    for node in sorted(members):
        digest.update(f"{node}={members[node]}\n".encode())
    digest.update(b"\0" + token.encode())
    if groups not in (0, len(members)):
        digest.update(f"\0groups={groups}".encode())
    return digest.digest()[:CLUSTER_ID_BYTES]


def founding_id(founders: Mapping[NodeId, bytes]) -> bytes:
    """Return the random id of a cluster that `cluster init` has founded on the data directories with these uuids."""
    listed = "".join(f"{node}={uuid.hex()}\n" for node, uuid in sorted(founders.items()))
    return hashlib.sha256(b"paramserver/founders\0" + listed.encode()).digest()[:CLUSTER_ID_BYTES]


def groups_for(members: int, servers: int) -> int:
    """Return how many data groups a cluster of `members` nodes needs in order to grow to `servers` nodes.

    Every node should lead a group, so this is `servers` rounded up to a multiple of `members`. For example, 5 members
    that should grow to 12 servers get 15 groups. The result never exceeds `GROUPS_MAX`.
    """
    return min(-(-servers // members), GROUPS_MAX // members) * members


def terms(members: Mapping[NodeId, str], token: str, groups: int = 0) -> str:
    """Describe the settings that never change in a cluster. Addresses are omitted, because they can change."""
    return f"nodes {','.join(map(str, sorted(members)))}; groups {groups or len(members)}; token {token_digest(token)}"


def token_digest(token: str) -> str:
    return hashlib.sha256(b"paramserver/token\0" + token.encode()).hexdigest()[:16]


class Terms(NamedTuple):
    founders: tuple[NodeId, ...]
    groups: int
    token_digest: str


def read_terms(text: str) -> Terms:
    """Parse the result of `terms`. Raises `ValueError`."""
    if (found := re.fullmatch(r"nodes ([\d,]+); groups (\d+); token (\w+)", text)) is None:
        raise ValueError(f"expected a cluster's settings, received {text!r}")
    return Terms(tuple(map(int, found[1].split(","))), int(found[2]), found[3])


def layout(members: Mapping[NodeId, str], groups: int = 0) -> dict[GroupId, Configuration]:
    """Return the initial voters of each group, with the preferred leader first.

    The metadata group (group 0) is placed on the first nodes. Each data group is placed on three consecutive nodes, and
    the preferred leader of group g is the g-th node, wrapping around. If `groups` is 0, there is one data group per
    node.

    If several groups prefer the same leader, their followers are listed in rotated orders. When that leader fails,
    different nodes take over its groups. With three nodes and six groups, group 1 is (1, 2, 3) and group 4 is (1, 3,
    2).

    An initial replica has the id of its node. Replicas that are added later must never get one of these ids.
    """
    nodes = sorted(members)
    found = {CATALOGUE_GROUP: Configuration(voters=tuple(nodes[:_FIRST_CATALOGUE_VOTERS]))}
    for place in range(groups or len(nodes)):
        round_, first = divmod(place, len(nodes))
        others = [nodes[(first + i) % len(nodes)] for i in range(1, min(_FIRST_DATA_VOTERS, len(nodes)))]
        turn = round_ % len(others) if others else 0
        found[place + 1] = Configuration(voters=(nodes[first], *others[turn:], *others[:turn]))
    return found


def data_groups(members: Mapping[NodeId, str], groups: int = 0) -> tuple[GroupId, ...]:
    return tuple(group for group in layout(members, groups) if group != CATALOGUE_GROUP)
