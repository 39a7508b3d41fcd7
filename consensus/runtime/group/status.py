"""Define the status of one replica, for display to operators."""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, Status


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupStatus:
    """An immutable view of a replica at one moment.

    `core` is None if the replica is not running. If it cannot run at all, `problem` gives the reason.
    """

    core: Status | None
    problem: str
    configuration: Configuration
    """The configuration that is in effect on this replica."""
    dropped: Mapping[str, int]
    """The number of messages that the consensus core has dropped, by reason."""
    distrusted: str = ""
    """The reason why the replica's state is considered incorrect, or an empty string.

    Such a replica votes and appends entries, but does not lead or serve until its state is rebuilt.
    """
    snapshots_written: int = 0
    snapshots_sent: int = 0
