"""A partitioned, append-only stream. Each event is a number, which is also its key in the model's tables."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

EVENTS_MAX = 256

Offsets = Mapping[Any, int]
"""An offset for each partition. A missing partition has offset 0."""


class Stream:
    def __init__(self, partitions: int) -> None:
        self.partitions: list[list[int]] = [[] for _ in range(partitions)]
        self.size = 0
        self.bad: set[int] = set()
        """The events whose gradient is NaN. They must never count."""
        self.huge: set[int] = set()
        """The events whose gradient is allowed, but overflows the optimizer's state of a row."""
        self.skipped: set[int] = set()
        """The events of the batches that a worker has skipped. After a restore, another batch may count them."""

    def append(self, partition: int) -> int:
        """Append an event, and return it."""
        event = self.size
        self.size += 1
        self.partitions[partition].append(event)
        return event

    def between(self, start: Offsets, end: Offsets) -> list[int]:
        return [event for at in sorted(end) for event in self.partitions[at][start.get(at, 0) : end[at]]]

    def due(self) -> list[int]:
        """Return the events that must count."""
        return [event for event in range(self.size) if event not in self.bad and event not in self.skipped]


class StreamSource:
    """A `paramserver.Source`. It calls `check` before each access, so that an exception can end an idle loop."""

    name = "clicks"

    def __init__(self, stream: Stream, check: Callable[[], None]) -> None:
        self._partitions, self._check = stream.partitions, check

    def partitions(self) -> dict[Any, range]:
        self._check()
        return {number: range(len(events)) for number, events in enumerate(self._partitions)}

    def read(self, starts: Offsets, count: int, stops: Offsets) -> dict[Any, tuple[list[int], int]]:
        self._check()
        found = {}
        for number, start in starts.items():
            events = self._partitions[number][start : stops.get(number)][:count]
            found[number] = events, start + len(events)
            count -= len(events)
        return found

    def close(self) -> None:
        """Do nothing, because the stream is in memory."""
