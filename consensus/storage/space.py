"""Exchange the figures from which a node budgets the disk space of its log.

The log's threads and the event loop share one `LogSpace`. Each attribute is replaced atomically. Only `changed` has
two writers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId


@dataclass(slots=True, kw_only=True)
class LogSpace:
    segment_bytes: int
    file_bytes: Callable[[], int]
    """Returns the size of all log files, including unused ones. It blocks on the disk."""

    # The log sets these fields.
    closed: tuple[Mapping[GroupId, int], ...] = ()
    """For each segment before the active one, oldest first, the last live index of each group in it."""
    copied_bytes: int = 0
    """The total size of the entries that the log has written again, in order to free their segments."""
    takes_urgent: bool = True
    """Whether an urgent command fits on a full disk, and leaves half of the reserved space for votes."""
    changed: bool = False
    """Whether the files have not been adapted to the fields below yet. Both sides write this flag."""

    # The budget sets these fields.
    bytes_max: int | None = None
    """The limit on `file_bytes`, or None if the volume has not been measured."""
    extra_spares: int = 0
    """The number of additional spare segments, which store the rest of a step when the disk suddenly becomes full."""
