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
    BATCHES,
    BUNDLES,
    CHOSEN_GROUPS,
    CLOSED_CLUSTERS,
    FENCED_EDITS,
    FULL_TABLES,
    GROUPS,
    LOCKS,
    NAMED_TABLES,
    NEVER_REQUIRED,
    OMITTED,
    REVISED_TABLES,
    STRIPES,
    needed,
)
from paramserver.server.shard.machine.tables.shard import TableShard


class NodeFeatures:
    """`own` lists this server's features. `founds_closed` returns whether it is founding a closed cluster."""

    def __init__(
        self,
        parts: Assembly,
        introductions: Introductions,
        *,
        own: Collection[str],
        connected: Callable[[], Set[NodeId]],
        founds_closed: Callable[[], bool],
    ) -> None:
        self._parts = parts
        self._introductions = introductions
        self._own = frozenset(own)
        self._connected = connected
        self._founds_closed = founds_closed

    def lacking(self, name: str) -> list[NodeId]:
        """Return the nodes that may lack a feature and that hold or are about to receive a replica."""
        if not (found := self.lacking_anywhere(name)):
            return []
        holders = self._holders()
        return [node for node in found if node in holders]

    def _holders(self) -> Set[NodeId]:
        moves = self._parts.catalogue.placement.moves.values()
        return self._parts.groups.holders() | {move.to_node for move in moves}

    def lacking_anywhere(self, name: str) -> list[NodeId]:
        """Return all nodes that may lack a feature.

        Once a feature is in use, the handshake rejects every node that lacks it. The result then omits the nodes whose
        features are unknown, because they cannot connect without it.
        """
        known = self._of_peers()
        if None in known.values() and name in self.in_use():
            return [node for node, names in known.items() if names is not None and name not in names]
        return [node for node, names in known.items() if names is None or name not in names]

    def outdated(self) -> frozenset[NodeId]:
        """Return the nodes that are known to lack a feature which no node holds back."""
        missing = {node: self._own - NEVER_REQUIRED - names for node, names in self._of_peers().items() if names}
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
        shards, catalogue = self._parts.shards_here(), self._parts.catalogue
        names = {name for shard in shards for name in needed(shard.info.create.spec)}
        if catalogue.locks.last_token:
            names.add(LOCKS)
        if catalogue.closed or self._founds_closed():
            names.add(CLOSED_CLUSTERS)
        names |= {REVISED_TABLES for shard in shards if shard.info.create.revised}
        names |= {OMITTED for shard in shards if shard.info.create.omits}
        names |= {FULL_TABLES for shard in shards if shard.info.create.checks_room}
        names |= {NAMED_TABLES for shard in shards if shard.info.create.edits}
        names |= {FENCED_EDITS for shard in shards if isinstance(shard, TableShard) and shard.edits.fences}
        parts = {shard.info.create.parts for shard in shards}
        parts |= {len(model.shards) for model in catalogue.models.values() if model.spec.tables}
        if parts - {0, len(catalogue.groups) - 1}:
            names.add(CHOSEN_GROUPS)
        if any(shard.info.create.stride for shard in shards):
            names.add(STRIPES)
        if any(shard.info.create.spec.mode.asynchronous for shard in shards):
            # The state does not show whether a log holds batches, so assume that they are used as soon as they may be.
            names.update(name for name in (BATCHES, BUNDLES) if self._all_may_have_had(name))
        return names | {GROUPS for shard in shards if shard.extended}

    def _all_may_have_had(self, name: str) -> bool:
        """Return whether a leader may have found the feature on every node with a replica.

        A leader relies on a handshake at once, and the metadata group records it later. So either source counts.
        """
        known = self._of_peers()
        return all(
            name in (known.get(node) or (name,)) or self._introductions.supports(node, name) for node in self._holders()
        )
