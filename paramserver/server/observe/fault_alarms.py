"""Raises one alarm while this node is unfit (C11 one-verdict). Its peers raise none about it."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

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
    """`verdict` returns this node's verdict on itself.

    `missing_bytes` returns the space that its volume lacks, or 0 if that is unknown.
    """

    def __init__(
        self, node: NodeId, data_dir: str, verdict: Callable[[], Verdict], missing_bytes: Callable[[], int] = lambda: 0
    ) -> None:
        self._node = node
        self._missing_bytes = missing_bytes
        self._data_dir = data_dir
        self._verdict = verdict
        self._raised: _Raised | None = None

    def lines(self) -> list[str]:
        verdict = self._verdict()
        return [self._alarm(verdict)] if verdict.state is State.UNFIT else []

    def log_changes(self) -> list[str]:
        """Log an alarm that began or ended since the last call, and return the one that began, if any."""
        verdict, began = self._verdict(), []
        if verdict.state is State.UNFIT:
            if self._raised is None:
                self._raised = _Raised(self._ending(verdict))
                began.append(self._alarm(verdict))
                log.error("%s", began[-1])
            self._raised.lingers = STALL_LINGERS if verdict.cause is Cause.STALLED_DISK else 0
        elif self._raised is not None:
            self._raised.lingers -= 1
            if self._raised.lingers < 0:
                log.warning("%s", self._raised.ending)
                self._raised = None
        return began

    def _alarm(self, verdict: Verdict) -> str:
        node = self._node
        if verdict.cause is Cause.FULL_DISK:
            missing_mb = math.ceil(self._missing_bytes() / 1e6)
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

    def _ending(self, verdict: Verdict) -> str:
        if verdict.cause is Cause.FULL_DISK:
            return f"{self._data_dir} has free space again: writes resume"
        if verdict.cause is Cause.STALLED_DISK:
            return f"the disk of node {self._node} is no longer stalled"
        return f"the alarm that node {self._node} was left behind has ended"
