"""Describes this node's current problems, for its log and its status.

Each alarm states the consequence of the problem, and the remedy if there is one. This module repairs nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.server.config import NodeConfig
from paramserver.server.peers.groups import Groups


class Alarms:
    """Collects the alarms of one node.

    `removed` returns whether this node was removed from the cluster. `others` returns the alarms of other components.
    """

    def __init__(
        self,
        *,
        config: NodeConfig,
        groups: Groups,
        introductions: Introductions,
        removed: Callable[[], bool],
        others: Callable[[], Iterable[str]],
    ) -> None:
        self._config = config
        self._groups = groups
        self._introductions = introductions
        self._removed = removed
        self._others = others

    def lines(self) -> list[str]:
        """Return all current alarms."""
        lines = []
        for group, hosted in self._groups.hosted.items():
            status = hosted.handle.status()
            if status.problem:
                lines.append(f"group {group} is not running on node {self._config.node}: {status.problem}")
            elif status.distrusted:
                lines.append(
                    f"group {group}'s replica on node {self._config.node} has diverged and is being rebuilt; until "
                    f"then it neither leads nor serves: {status.distrusted}"
                )
            elif status.core is not None and status.core.forgetful:
                lines.append(
                    f"group {group}'s replica on node {self._config.node} lost data on disk and is resynchronizing; "
                    "until then it does not vote or count toward a quorum"
                )
        if refusals := sorted(self._introductions.refusals.items()):
            # Another server may have the address of a dead node. That matters only if a group needs the node.
            holders = self._groups.holders()
            lines += [refusal for node, refusal in refusals if node in holders]
        lines += [self._introductions.other_durability(node) for node in sorted(self._introductions.differing)]
        if self._removed():
            lines.append(f"node {self._config.node} was removed from the cluster: stop it")
        return [*lines, *self._others()]
