"""Raises one alarm for each node that is unfit (C11 one-verdict).

Only the node that has formed a verdict raises its alarm. That is the unfit node itself, unless it predates 0.9.0.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.transport.fitness import Cause, State, Verdict

log = logging.getLogger("paramserver")

STALL_LINGERS = 30
"""The calls of `log_changes`, one per second, for which the end of a stall is not logged.

A far slower disk can look stalled first, and is found too slow within this time. One fault must raise one alarm.
"""
REMEDIES = {
    Cause.UNKNOWN: "check its network link and its machine, or raise --slowdown-max",
    Cause.SLOW_DISK: "check or replace the disk, or raise --slowdown-max",
    Cause.SMALL_VOLUME: "enlarge the volume (see paramserver plan)",
    Cause.CPU: "raise its CPU limit, or stop other programs on its machine",
    Cause.PAUSES: "check its machine for swapping or suspension",
}


@dataclass(slots=True)
class _Raised:
    """An alarm that was logged."""

    ending: str
    """The line to log when it ends."""
    lingers: int = 0
    """The calls of `log_changes` for which it continues without a fault."""


class FaultAlarms:
    """`verdicts` returns the verdicts that this node has formed.

    `missing_bytes` returns the space that a node's volume lacks, or 0 if that is unknown.
    """

    def __init__(
        self,
        data_dir: str,
        verdicts: Callable[[], Mapping[NodeId, Verdict]],
        missing_bytes: Callable[[NodeId], int] = lambda _: 0,
    ) -> None:
        self._missing_bytes = missing_bytes
        self._data_dir = data_dir
        self._verdicts = verdicts
        self._raised: dict[NodeId, _Raised] = {}

    def lines(self) -> list[str]:
        return [self._alarm(node, verdict) for node, verdict in self._unfit().items()]

    def log_changes(self) -> list[str]:
        """Log each alarm that began or ended since the last call, and return those that began."""
        unfit, began = self._unfit(), []
        for node in sorted(self._raised.keys() - unfit.keys()):
            self._raised[node].lingers -= 1
            if self._raised[node].lingers < 0:
                log.warning("%s", self._raised.pop(node).ending)
        for node, verdict in unfit.items():
            if node not in self._raised:
                self._raised[node] = _Raised(self._ending(node, verdict))
                began.append(self._alarm(node, verdict))
                log.error("%s", began[-1])
            self._raised[node].lingers = STALL_LINGERS if verdict.cause is Cause.STALLED_DISK else 0
        return began

    def _unfit(self) -> dict[NodeId, Verdict]:
        return {node: verdict for node, verdict in self._verdicts().items() if verdict.state is State.UNFIT}

    def _alarm(self, node: NodeId, verdict: Verdict) -> str:
        if verdict.cause is Cause.FULL_DISK:
            missing_mb = math.ceil(self._missing_bytes(node) / 1e6)
            amount = f"at least {missing_mb:,} MB" if missing_mb else "space"
            return (
                f"the disk of node {node} is full: other nodes take over its groups if they have space; "
                f"free {amount} in {self._data_dir}, and it rejoins automatically"
            )
        if verdict.cause is Cause.STALLED_DISK:
            return f"the disk of node {node} is stalled: it completes no writes; check or replace it"
        return (
            f"node {node} was left behind and does not lead: {verdict.describe()} "
            f"({verdict.slowdown:.0f} times slower); {REMEDIES[verdict.cause]}"
        )

    def _ending(self, node: NodeId, verdict: Verdict) -> str:
        if verdict.cause is Cause.FULL_DISK:
            return f"{self._data_dir} has free space again: writes resume"
        if verdict.cause is Cause.STALLED_DISK:
            return f"the disk of node {node} is no longer stalled"
        return f"the alarm that node {node} was left behind has ended"
