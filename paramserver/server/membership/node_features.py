"""Knows which features each node has, and which nodes hold a feature back (`server/features.py`).

A connected node's handshake is the newest source. For any other node, the metadata group's record applies, so that a
rebuilt node also knows the nodes that it has never met.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Set

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.server.assembly import Assembly
from paramserver.server.catalogue.state import NodeRecord
from paramserver.server.features import (
    ALL_PLANS,
    FULL_TABLES,
    NEVER_REQUIRED,
    OMITTED,
    REPLICA_COUNT,
    RUNS,
    SCALARS,
    STARTS_OPEN,
    is_supported,
    needed,
)
from paramserver.wire import previous_release


class NodeFeatures:
    """`own` lists this server's features."""

    def __init__(
        self,
        parts: Assembly,
        introductions: Introductions,
        *,
        own: Collection[str],
        connected: Callable[[], Set[NodeId]],
    ) -> None:
        self._parts = parts
        self._introductions = introductions
        self._own = frozenset(own)
        self._connected = connected

    def lacking(self, name: str) -> list[NodeId]:
        """Return the nodes that may lack a feature and that hold or are about to receive a replica.

        Once a feature is in use, the handshake rejects every node that lacks it. The result then omits the nodes whose
        features are unknown, because they cannot connect without it.
        """
        found = {node: names for node, names in self._of_peers().items() if names is None or name not in names}
        if not found:
            return []
        if None in found.values() and name in self.in_use():
            found = {node: names for node, names in found.items() if names is not None}
        holders = self._holders()
        return [node for node in found if node in holders]

    def _holders(self) -> Set[NodeId]:
        moves = self._parts.catalogue.placement.moves.values()
        return self._parts.groups.holders() | {move.to_node for move in moves}

    def peer_starts_closed(self) -> bool:
        """Return whether a peer is known to have `--start-closed`. A record from an older release does not show it."""
        return any(names and is_supported(names) and STARTS_OPEN not in names for names in self._of_peers().values())

    def outdated(self) -> frozenset[NodeId]:
        """Return the nodes that are known to lack a feature which no node holds back."""
        required = self._own - NEVER_REQUIRED - previous_release.FEATURES
        missing = {node: required - names for node, names in self._of_peers().items() if names}
        return frozenset(node for node, names in missing.items() if any(not self.lacking(name) for name in names))

    def reported(self, node: NodeRecord) -> frozenset[str]:
        """Return the features that this node knows of that data directory, unless the record may be newer.

        A founder that was lost at once is known only to the other founders, who must tell the nodes that join later.
        """
        if node.node == self._parts.groups.node:
            return self._own
        is_newest = node.node in self._connected() or not self._parts.catalogue.placement.facts.of(node).features
        is_known = self._introductions.known(node.node) == node.node_uuid
        return (is_newest and is_known and self._introductions.features_of(node.node)) or frozenset()

    def _of_peers(self) -> dict[NodeId, frozenset[str] | None]:
        """Return the features of each other node, or None if they are unknown. Any thread may call this."""
        groups = self._parts.groups
        found = {
            node: self._introductions.features_of(node) for node in sorted(groups.addresses) if node != groups.node
        }
        connected = self._connected()
        for node, names in found.items():
            if (names is None or node not in connected) and (record := groups.nodes.get(node)) is not None:
                found[node] = groups.facts.of(record).features or names
        return found

    def in_use(self) -> set[str]:
        """Return the features that this node's state uses, and that every other node must therefore support."""
        infos = [shard.info for shard in self._parts.shards_here()]
        created = [info.create for info in infos]
        names = {name for create in created for name in needed(create.spec)}
        names |= {SCALARS} if self._parts.catalogue.curves else set()
        names |= {REPLICA_COUNT} if self._parts.catalogue.placement.replicas or self._parts.groups.replicas else set()
        names |= {OMITTED for create in created if create.omits}
        names |= {RUNS for create in created if create.has_runs}
        names |= {ALL_PLANS for info in infos if info.needs_all_plans}
        return names | {FULL_TABLES for create in created if create.checks_room}
