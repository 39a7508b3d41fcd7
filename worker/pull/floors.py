"""Remembers the newest state that a handle has read, so that no later read returns an older one.

The *floor* of a block is its highest version in any result. The floor of a part of the tables also has its number of
edits, because a write or a deletion keeps the version. Both only grow along a group's log, so a replica that has
reached both has everything that the handle saw (R10 reads-never-go-back). A load or a restore creates a new model or
generation, whose handles start without floors.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable

from paramserver.worker.types.consistency import ALLOW_STALE, ANY, UNKNOWN_AGE_MS, Consistency

RECENT_S = 2.0
"""A reader that accepts any committed state still tries to confirm it this often. Otherwise, it could begin or stay at
a replica that is replaying its log, or was cut off, although a current replica is reachable.
"""


class Floors:
    """The floors of one handle's blocks or parts. Any thread may use them. `now_s` is a monotonic clock."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._lock = threading.Lock()
        self.versions: dict[int, int] = {}
        self.edits: dict[int, int] = {}
        self._of_parts: dict[tuple[int, ...], list[tuple[int, int, int]]] = {}
        """The results of `of_parts` since a floor last rose."""
        self.current_s: dict[int, float] = {}
        """For each block, a time at which its floor included every acknowledged update."""
        self._tried_s = self._result_s = -math.inf

    def note(self, block: int, version: int, edits: int = 0, current_s: float | None = None) -> None:
        """Raise a floor to a state that was read. `current_s` is when that state was current, if it was confirmed."""
        if version > self.versions.get(block, 0) or edits > self.edits.get(block, 0):
            with self._lock:
                # In this order, a thread that finds the new floor cannot get an outdated result from `of_parts`.
                self._of_parts.clear()
                self.versions[block] = max(version, self.versions.get(block, 0))
                self.edits[block] = max(edits, self.edits.get(block, 0))
        if current_s is not None:
            self.current_s[block] = current_s  # Any such time is valid, so threads may overwrite each other's.

    def of_parts(self, parts: tuple[int, ...]) -> list[tuple[int, int, int]]:
        """Return each part with the version and the edits of its floor. The caller must not change the list."""
        floors = self._of_parts.get(parts)
        if floors is None:
            with self._lock:
                floors = [(part, self.versions.get(part, 0), self.edits.get(part, 0)) for part in parts]
                self._of_parts[parts] = floors
        return floors

    def unconfirmed_age_ms(self, block: int, server_age_ms: int) -> int:
        """Return an upper limit on the age of an unconfirmed result that has reached the block's floor.

        `server_age_ms` is the time since the replica's own last confirmation, or 0 if it is unknown.
        """
        age_ms = server_age_ms or UNKNOWN_AGE_MS
        if block in self.current_s:
            age_ms = min(age_ms, math.ceil(1000 * (self._now_s() - self.current_s[block])))
        return max(1, age_ms)

    def instead_of_any(self) -> Consistency:
        """Return the consistency for a reader without a rank that accepts any committed state.

        An attempt counts when it starts, so a confirmation that waits for an election fails only one call of a steady
        reader.
        """
        now_s = self._now_s()
        if now_s - min(self._tried_s, self._result_s) < RECENT_S:
            return ANY
        self._tried_s = now_s
        return ALLOW_STALE

    def note_result(self, now_s: float) -> None:
        """Record that a read has succeeded with the consistency that it wanted."""
        self._result_s = now_s

    def note_unconfirmed(self) -> None:
        """Record that a read has continued without a confirmation. Every read then tries to get one again."""
        self._result_s = -math.inf
