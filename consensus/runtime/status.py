"""The state of one group's replica on this node, as people are shown it.

Invariant: it belongs to one moment, and never changes. Must not know: how a replica works, how its state is shown.
"""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, Status


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupStatus:
    """`core` is None for a replica that does not run (yet); then `problem` may say why."""

    core: Status | None
    problem: str
    configuration: Configuration
    """The one in force here."""
    dropped: Mapping[str, int]
    """Messages that the core dropped, by reason."""
    distrusted: str = ""
    """Why its state is not to be trusted: it votes and appends, and neither leads nor serves until it is rebuilt."""
    snapshots_written: int = 0
    snapshots_sent: int = 0
