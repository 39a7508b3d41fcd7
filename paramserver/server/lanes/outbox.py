"""Queues the leader's replies to one push stream until they are sent. It is used only on the event loop.

Replies are sent in order. While REPLIES_MAX replies are queued, the server reads no more frames from the stream.

The memory for queued weights is limited per stream and per node. Beyond either limit, a reply is sent without its
weights, and the worker pulls them separately. As an exception, a reply always keeps its weights if no other reply is
queued.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from paramserver.common.errors import Refusal
from paramserver.server.calls.limits import Limits
from paramserver.server.calls.read_budget import RetainedBuffers
from paramserver.wire.frames import BlockFrame, BlockStatus

REPLIES_MAX = 64
"""The number of queued replies at which the server stops reading from the stream."""


class StreamOutbox:
    """The reply queue of one stream. It implements `paramserver.server.shard.leader.streams.Sink`."""

    def __init__(self, held: RetainedBuffers, limits: Limits) -> None:
        self.refusal: Refusal | None = None
        self.unanswered = 0
        """The number of frames that were offered to the leader and have no reply yet."""
        self.finished = False
        """Whether the client has sent its last frame."""
        self._rewound = False
        """Whether the leader has dropped frames and asked the client to resend them. The dropped frames never get a
        reply, so `unanswered` is too high from then on.
        """
        self.bare = 0
        """The number of replies whose weights were omitted."""
        self.changed = asyncio.Event()
        self.listener: Callable[[], None] | None = None
        """Called whenever `changed` is set, for a writer that uses a callback instead of waiting."""
        self.room = asyncio.Event()
        self.room.set()
        self._held = held
        self._bytes_max = limits.stream_replies_bytes_max
        self._bytes = 0
        self._replies: deque[tuple[BlockFrame, bool]] = deque()
        """The queued replies, each with a flag for whether its weights count toward the memory limits."""
        self._taken = 0

    @property
    def complete(self) -> bool:
        """Whether the client has sent its last frame, and no more replies are expected."""
        return self.finished and (self.unanswered <= 0 or self._rewound)

    def reply(self, frame: BlockFrame) -> None:
        self._rewound |= frame.status is BlockStatus.RESEND
        if frame.status not in (BlockStatus.STREAM_OPEN, BlockStatus.SUMMED):
            self.unanswered -= 1
        # A reply may carry a gradient sum instead of weights. A sum is never omitted, because the worker could not pull
        # it later. Omitting it would not save memory either, because the leader keeps it anyway. REPLIES_MAX limits the
        # number of queued sums.
        has_weights = len(frame.payload) > 0 and frame.status is not BlockStatus.SUMMED
        counted = has_weights and self._hold(frame)
        if has_weights and not counted and self._replies:
            frame = replace(frame, payload=b"", crc=0)
            self.bare += 1
        self._replies.append((frame, counted))
        if len(self._replies) >= REPLIES_MAX:
            self.room.clear()
        self._tell()

    def _tell(self) -> None:
        self.changed.set()
        if self.listener is not None:
            self.listener()

    def _hold(self, frame: BlockFrame) -> bool:
        size = len(frame.payload)
        if self._bytes + size > self._bytes_max or not self._held.take(frame.payload):
            return False
        self._bytes += size
        return True

    def end(self, refusal: Refusal) -> None:
        """End the stream with an error. Replies that are already queued are still sent."""
        if self.refusal is None:
            self.refusal = refusal
        self._tell()

    def finish(self) -> None:
        self.finished = True
        self._tell()

    def next(self) -> BlockFrame | None:
        """Return the oldest reply, or None. It stays in the queue until `written` is called."""
        return self._replies[0][0] if self._replies else None

    def take(self) -> BlockFrame | None:
        """Return the oldest reply that `take` has not returned yet, or None.

        This lets a writer send several replies at once. The writer must call `written` for each.
        """
        if self._taken == len(self._replies):
            return None
        self._taken += 1
        return self._replies[self._taken - 1][0]

    @property
    def needs_prompt_wakeup(self) -> bool:
        """Whether `written` should be called promptly, because the stream is ending or is close to a limit."""
        ends = self.finished or self.refusal is not None
        return ends or not self.room.is_set() or 2 * self._bytes > self._bytes_max or self._held.scarce

    def written(self) -> None:
        """Remove the oldest reply, which has been sent, and release its memory."""
        frame, counted = self._replies.popleft()
        self._taken = max(0, self._taken - 1)
        if counted:
            self._bytes -= len(frame.payload)
            self._held.give(frame.payload)
        if len(self._replies) < REPLIES_MAX:
            self.room.set()

    def close(self) -> None:
        """Drop all replies after the stream has ended."""
        while self._replies:
            self.written()
