"""Keeps this node's recent events, such as leader changes, for the monitoring page.

Each event is a short sentence. Only the newest KEPT events are kept, and they are lost when the process exits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Set

from paramserver.v1 import paramserver_pb2 as pb

KEPT = 50
CHARACTERS_MAX = 400


class Incidents:
    """The list of recent events, used only on the event loop. `now_s` is a monotonic clock."""

    def __init__(self, node: int, now_s: Callable[[], float]) -> None:
        self._node = node
        self._now_s = now_s
        self._kept: deque[tuple[float, str]] = deque(maxlen=KEPT)
        self._connected: frozenset[int] | None = None
        self._leaderships: dict[int, int] = {}

    def add(self, text: str) -> None:
        self._kept.appendleft((self._now_s(), text[:CHARACTERS_MAX]))

    def record_changes(self, connected: Set[int], leaderships: Mapping[int, int]) -> None:
        """Add an event for each change since the last call. Call this about once per second.

        `connected` holds the connected nodes. `leaderships` counts how often this node has become each group's leader.
        """
        if self._connected is not None:
            for gone in sorted(self._connected - connected):
                self.add(f"node {gone} is disconnected")
            for back in sorted(connected - self._connected):
                self.add(f"node {back} is connected")
        self._connected = frozenset(connected)
        for group, count in leaderships.items():
            if count != self._leaderships.get(group, 0):
                self._leaderships[group] = count
                self.add(f"node {self._node} leads group {group}")

    def told(self) -> Iterable[pb.Incident]:
        now_s = self._now_s()
        return [pb.Incident(ago_seconds=now_s - then_s, text=text) for then_s, text in self._kept]
