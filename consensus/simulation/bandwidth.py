"""Gives each simulated node's link a rate, which its connections to peers and clients share."""

from __future__ import annotations

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.schedule import Scheduler

SMALL_BYTES = 1024
"""A message up to this size passes the queue, because real connections take turns on a link."""


class Bandwidth:
    """The queues in front of the nodes' links, one per direction. Node 0 stands for any client, and has no limit."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self.bytes_per_s: dict[NodeId, int] = {}
        """The rate of each limited link."""
        self._free_at_us: dict[tuple[NodeId, str], int] = {}

    def wait_us(self, source: NodeId, target: NodeId, size: int) -> int:
        """Queue a message on both links, and return the time until it has passed the slower one."""
        if size <= SMALL_BYTES:
            return 0
        return max(self._queue(source, "out", size), self._queue(target, "in", size))

    def _queue(self, node: NodeId, direction: str, size: int) -> int:
        rate = self.bytes_per_s.get(node)
        if not rate:
            return 0
        now_us = self._scheduler.now_us
        free_at_us = max(now_us, self._free_at_us.get((node, direction), 0)) + size * 1_000_000 // rate
        self._free_at_us[node, direction] = free_at_us
        return free_at_us - now_us

    def forget(self, node: NodeId) -> None:
        """Empty a node's queues, because its connections have closed."""
        for direction in ("in", "out"):
            self._free_at_us.pop((node, direction), None)
