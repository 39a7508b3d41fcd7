"""Limits the memory that a node uses for gradients in open sums, across all its groups and models.

A block's sum is open while the leader is still collecting or applying its gradients. Gradients for a model's lowest
open block are always accepted, even above the limit (S5 one-block-order). One model therefore never stalls because
another model uses all the memory. A caller that finds no room is called back once when there is room again.
"""

from __future__ import annotations

from collections.abc import Callable


class SumWindow:
    """Counts reserved bytes, up to `bytes_max` plus each model's lowest block. Only the event loop uses it."""

    __slots__ = ("_waiting", "bytes", "bytes_max", "bytes_most")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = 0
        """The bytes that are reserved now."""
        self.bytes_most = 0
        """The peak of `bytes`."""
        self._waiting: dict[Callable[[], None], None] = {}

    def take(self, size: int, *, always: bool, later: Callable[[], None]) -> bool:
        """Reserve `size` bytes. If there is no room, return False and arrange for `later` to be called."""
        if not always and self.bytes + size > self.bytes_max:
            self._waiting[later] = None
            return False
        self.bytes += size
        self.bytes_most = max(self.bytes_most, self.bytes)
        return True

    def give(self, size: int) -> list[Callable[[], None]]:
        """Free `size` bytes, and return the callbacks that the caller must now run."""
        self.bytes -= size
        if not self._waiting or self.bytes >= self.bytes_max:
            return []
        waiting, self._waiting = list(self._waiting), {}
        return waiting
