"""Measure the space that a node's log and snapshots may use, including limits that the file system does not report.

`statvfs` shows neither user quotas nor btrfs qgroups. A log that discovered such a *quota* only by filling it would
leave no room for the snapshots that release the log. The node therefore tries to allocate space before it needs it, in
a file that it deletes at once. A file system without `fallocate` allows no such trial, so its quota is not found.

The methods block on the disk.
"""

from __future__ import annotations

from paramserver.consensus.runtime.services import Services

TRIAL_MARGIN = 1.25
"""A trial asks for this many times the needed space, so that the number of trials is logarithmic in the log's size."""
PRECISION_SHARE = 1 / 16
"""A quota is found to within this share of a segment. The log grows by whole segments, so more would not help it."""


class Volume:
    def __init__(self, services: Services) -> None:
        self._store, self._space = services.store, services.writer.space
        self._setting_bytes = services.options.volume_bytes
        self.quota_bytes = 0
        """The limit that a trial allocation has found, or 0 for none."""
        self._proven_bytes = 0
        """The largest total that a trial allocation has reached."""

    def size_bytes(self) -> int:
        """Return the size of the whole volume, regardless of other files, or 0 if it is unknown."""
        return min(filter(None, (self._store.volume_bytes(), self._setting_bytes)), default=0)

    def usable_bytes(self) -> int:
        """Return the free space plus the space that the log and the snapshots already use."""
        reported_bytes = self._reported_bytes()
        return min(reported_bytes, self.quota_bytes or reported_bytes)

    def _reported_bytes(self) -> int:
        available_bytes = self._store.available_bytes() + self._space.file_bytes()
        return min(available_bytes, self._setting_bytes or available_bytes)

    def _used_bytes(self) -> int:
        return self._store.file_bytes() + self._space.file_bytes()

    def check_quota(self, needed_bytes: int, *, again: bool) -> None:
        """Find out whether the files may grow to `needed_bytes`. Call this on the thread that writes the snapshots.

        Unless `again` is set, earlier results are trusted.
        """
        segment_bytes = self._space.segment_bytes
        # The trial stays a segment short of the reported size, so that it cannot make the log run out of space.
        ceiling_bytes = self._reported_bytes() - segment_bytes
        if not again and (self.quota_bytes or min(needed_bytes, ceiling_bytes) <= self._proven_bytes):
            return
        goal_bytes = min(max(int(TRIAL_MARGIN * needed_bytes), self.quota_bytes + segment_bytes), ceiling_bytes)
        asked_bytes = goal_bytes - self._used_bytes()
        precision_bytes = int(PRECISION_SHARE * segment_bytes)
        granted_bytes = self._store.allocatable_bytes(asked_bytes, precision_bytes) if asked_bytes > 0 else None
        if granted_bytes is None:
            return
        reached_bytes = self._used_bytes() + granted_bytes
        # Other files may have grown meanwhile, in which case the file system now reports the lower limit itself.
        hidden = granted_bytes < asked_bytes and reached_bytes < self._reported_bytes() - segment_bytes
        self.quota_bytes = reached_bytes if hidden else 0
        self._proven_bytes = goal_bytes if granted_bytes == asked_bytes else reached_bytes
