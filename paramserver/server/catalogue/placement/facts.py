"""Defines what the leader of the metadata group (group 0) records about the cluster, for its successors and all nodes.

A snapshot of release 0.9.0 lacks these records. No state transition may therefore depend on them, and they do not
change the version of the cluster directory. Each leader records again whatever is missing.
"""

from __future__ import annotations

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue.state import NodeRecord


@dataclass(frozen=True, slots=True)
class Founding:
    """A cluster's random id, and the Unix time at which it was drawn. `id` is empty until then.

    Only servers of 0.10.0 read the time.
    """

    id: bytes = b""
    time_ms: int = 0


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """The facts about one data directory. `features` is empty until a leader has known them."""

    node: NodeId
    node_uuid: bytes
    features: frozenset[str] = frozenset()
    maintenance_since_s: int = 0
    """The Unix time at which the node's maintenance began, or 0."""


@dataclass(frozen=True, slots=True)
class ClusterFacts:
    """The facts that every node receives with the cluster directory. As a command, it replaces the earlier facts."""

    founding: Founding = Founding()
    nodes: tuple[NodeFacts, ...] = ()

    def of(self, node: NodeRecord) -> NodeFacts:
        """Return the node's facts. A new data directory has the features of the previous one until it connects.

        Otherwise, admitting a wiped server would briefly make the cluster reject every call that needs a feature.
        """
        found = next((one for one in self.nodes if one.node == node.node), NodeFacts(node.node, node.node_uuid))
        return found if found.node_uuid == node.node_uuid else NodeFacts(node.node, node.node_uuid, found.features)


@dataclass(frozen=True, slots=True)
class Absence:
    """How long a node has failed its groups. `absences.py` does the counting."""

    node: NodeId
    lagging_ms: int = 0
    """The time in which the node did not keep up, minus the later time in which it did."""
    wiped_ms: int = 0
    """How long a server with a new data directory has waited at the node's address."""


@dataclass(frozen=True, slots=True)
class Absences:
    """The nodes that have an absence. As a command, it replaces the earlier list."""

    nodes: tuple[Absence, ...] = ()

    def of(self, node: NodeId) -> Absence:
        return next((one for one in self.nodes if one.node == node), Absence(node))
