"""A partitioned, append-only stream. Each event is a number, which is also its key in the model's tables."""

from __future__ import annotations

from collections.abc import Mapping

EVENTS_MAX = 256

Offsets = Mapping[int, int]
"""An offset for each partition. A missing partition has offset 0."""


class Stream:
    def __init__(self, partitions: int) -> None:
        self.partitions: list[list[int]] = [[] for _ in range(partitions)]
        self.size = 0
        self.bad: set[int] = set()
        """The events whose gradient is NaN. They must never count."""
        self.huge: set[int] = set()
        """The events whose gradient is allowed, but overflows the optimizer's state of a row."""

    def append(self, partition: int) -> int:
        """Append an event, and return it."""
        event = self.size
        self.size += 1
        self.partitions[partition].append(event)
        return event

    def between(self, start: Offsets, end: Offsets) -> list[int]:
        return [event for at in sorted(end) for event in self.partitions[at][start.get(at, 0) : end[at]]]

    def good(self) -> list[int]:
        return [event for event in range(self.size) if event not in self.bad]
