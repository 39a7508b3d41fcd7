"""Count the bytes that a node's replicas load and receive while they recover.

Clients extend their timeouts while this count grows. It therefore does not grow during normal operation, or when a
failed snapshot transfer is repeated.
"""

from __future__ import annotations

from paramserver.consensus.core.interface import GroupId


class RecoveredBytes:
    """The count of one node. Only the apply thread calls `loaded`, and only the event loop thread calls the rest."""

    __slots__ = ("_loaded_bytes", "_reached", "_received_bytes")

    def __init__(self) -> None:
        self._loaded_bytes = 0
        self._received_bytes = 0
        self._reached: dict[GroupId, int] = {}
        """The highest offset that any transfer has reached since the group last stored a snapshot."""

    def total(self) -> int:
        return self._loaded_bytes + self._received_bytes

    def loaded(self, size: int) -> None:
        """Count a piece of a snapshot or of the log that was read from disk for a state machine."""
        self._loaded_bytes += size

    def received_up_to(self, group: GroupId, offset: int) -> None:
        """Count the part of a transfer that no earlier, failed attempt has reached."""
        further = offset - self._reached.get(group, 0)
        if further > 0:
            self._received_bytes += further
            self._reached[group] = offset

    def snapshot_stored(self, group: GroupId) -> None:
        """Note that the group has a new snapshot, so that its next transfer counts from the start."""
        self._reached.pop(group, None)
