"""Queue the envelopes (messages with their group ID) for one peer on one channel.

The queue preserves order. When it is full, it drops new envelopes as if the network had lost them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from paramserver.consensus.transport.codec import carried_bytes
from paramserver.consensus.transport.interface import Envelope

ENVELOPE_BYTES = 128
"""The size charged for each envelope in addition to its note and payload."""


class SendQueue:
    """A queue with count and size limits. Use it only on the event loop's thread."""

    def __init__(self, *, envelopes_max: int, bytes_max: int) -> None:
        self._envelopes_max = envelopes_max
        self._bytes_max = bytes_max
        self._waiting: deque[tuple[Envelope, int]] = deque()
        self.size_bytes = 0
        """The size charged for the queued envelopes. It is 0 only if the queue is empty."""

    def put(self, envelopes: Sequence[Envelope]) -> int:
        """Queue the envelopes, and return how many were dropped because the queue is full."""
        lost = 0
        for envelope in envelopes:
            size = ENVELOPE_BYTES + len(envelope.note) + carried_bytes(envelope.message)
            over = self.size_bytes + size > self._bytes_max and self._waiting
            if over or len(self._waiting) >= self._envelopes_max:
                lost += 1
                continue
            self._waiting.append((envelope, size))
            self.size_bytes += size
        return lost

    def take(self, *, envelopes_max: int, bytes_max: int) -> list[Envelope]:
        """Remove and return the envelopes for the next frame. The list is empty if the queue is empty."""
        taken: list[Envelope] = []
        total = 0
        while self._waiting and len(taken) < envelopes_max:
            envelope, size = self._waiting[0]
            total += size
            if taken and total > bytes_max:
                break
            self._waiting.popleft()
            self.size_bytes -= size
            taken.append(envelope)
        return taken

    def clear(self) -> int:
        """Discard all queued envelopes, and return their number."""
        count = len(self._waiting)
        self._waiting.clear()
        self.size_bytes = 0
        return count
