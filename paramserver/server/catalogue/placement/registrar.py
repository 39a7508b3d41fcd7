"""Records the cluster's random id and the facts about its nodes, on the leader of the metadata group (group 0)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Protocol

from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue.placement.facts import ClusterFacts, Founding, NodeFacts
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.placement.records import Placement
from paramserver.server.catalogue.state import NodeRecord, NodeState

log = logging.getLogger(__name__)

CHECK_S = 1.0
LONG_MAINTENANCE_S = 24 * 3600


class Witness(Protocol):
    """What this server knows at first hand."""

    def reported_features(self, node: NodeRecord) -> frozenset[str]:
        """Return the features to record for this data directory, or the empty set to keep the record."""

    def outdated_nodes(self) -> frozenset[NodeId]:
        """Return the nodes that lack a feature which the cluster may use, and so must not receive replicas."""

    def draw_founding(self) -> Founding: ...

    def now_s(self) -> float:
        """Return the Unix time."""


class Registrar:
    """Runs during one term. `commit` returns whether the facts were recorded."""

    def __init__(
        self,
        placement: Callable[[], Placement],
        survey: Callable[[], Awaitable[Survey]],
        witness: Witness,
        commit: Callable[[ClusterFacts], Awaitable[bool]],
    ) -> None:
        self._placement = placement
        self._survey = survey
        self._witness = witness
        self._commit = commit

    async def run(self) -> None:
        while True:
            await self._record()
            await asyncio.sleep(CHECK_S)

    def alarms(self) -> list[str]:
        """Report each maintenance that has probably been forgotten."""
        placement, now_s = self._placement(), self._witness.now_s()
        began = {node.node: placement.facts.of(node).maintenance_since_s for node in placement.nodes.values()}
        return [
            f"node {node} has been in maintenance for {(now_s - since_s) // 3600:.0f} hours, so healing does not "
            f"replace it; end that with paramserver node drain {node} --undo"
            for node, since_s in began.items()
            if since_s and now_s - since_s >= LONG_MAINTENANCE_S
        ]

    async def _record(self) -> None:
        founding = self._placement().facts.founding
        if not founding.id:
            # A replica that ran 0.9.0 for a while has lost the id, which the other nodes then still know.
            known = (one for one in (await self._survey()).foundings.values() if one.id)
            founding = next(known, None) or self._witness.draw_founding()
        placement = self._placement()
        members = [node for _, node in sorted(placement.nodes.items()) if node.state is not NodeState.REMOVED]
        facts = ClusterFacts(founding, tuple(self._facts_of(node, placement.facts.of(node)) for node in members))
        if facts != placement.facts and await self._commit(facts) and not placement.facts.founding.id:
            log.info("recorded the cluster's random id, %s", founding.id.hex())

    def _facts_of(self, node: NodeRecord, recorded: NodeFacts) -> NodeFacts:
        since_s = recorded.maintenance_since_s or round(self._witness.now_s())
        return replace(
            recorded,
            features=self._witness.reported_features(node) or recorded.features,
            maintenance_since_s=since_s if node.state is NodeState.NO_LEADERS else 0,
        )
