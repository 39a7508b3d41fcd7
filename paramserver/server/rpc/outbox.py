"""Holds the leader's replies to one push stream until they are written.

Invariants: replies go out in order; while REPLIES_MAX wait, no more frames are read from the stream; waiting weights
are bounded, for the stream and for the node. Beyond the bound a reply goes without its weights, unless it is the first
one that waits, and the worker pulls them. Used on the event loop only. Must not know: gRPC, sums.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from paramserver.common.errors import Refusal
from paramserver.server.rpc.limits import Limits
from paramserver.server.rpc.read_budget import RetainedBuffers
from paramserver.wire.frames import BlockFrame, BlockStatus

REPLIES_MAX = 64
"""Replies of one stream that wait to be written. At the bound no more of its frames are read."""


class StreamOutbox:
    """A stream's sink (`paramserver.server.shard.streams.Sink`)."""

    def __init__(self, held: RetainedBuffers, limits: Limits) -> None:
        self.refusal: Refusal | None = None
        self.unanswered = 0
        """Frames offered and not replied to."""
        self.finished = False
        """The client has sent its last frame."""
        self._rewound = False
        """The leader has dropped frames without a reply, so `unanswered` is too high."""
        self.bare = 0
        """Replies that went without their weights."""
        self.changed = asyncio.Event()
        self.listener: Callable[[], None] | None = None
        """Called at every change, for a writer that does not wait for `changed`."""
        self.room = asyncio.Event()
        self.room.set()
        self._held = held
        self._bytes_max = limits.stream_replies_bytes_max
        self._bytes = 0
        self._replies: deque[tuple[BlockFrame, bool]] = deque()
        """Each with whether its weights are counted."""
        self._taken = 0

    @property
    def complete(self) -> bool:
        """Whether the client has sent its last frame, and no more replies are expected."""
        return self.finished and (self.unanswered <= 0 or self._rewound)

    def reply(self, frame: BlockFrame) -> None:
        self._rewound |= frame.status is BlockStatus.RESEND
        if frame.status not in (BlockStatus.STREAM_OPEN, BlockStatus.SUMMED):
            self.unanswered -= 1
        # A sum cannot be pulled, and its leader holds it anyway. REPLIES_MAX limits how many wait.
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
        """The leader ends the stream. Earlier replies still go out."""
        if self.refusal is None:
            self.refusal = refusal
        self._tell()

    def finish(self) -> None:
        self.finished = True
        self._tell()

    def next(self) -> BlockFrame | None:
        """The reply to write now. It stays here until `written` is called."""
        return self._replies[0][0] if self._replies else None

    def take(self) -> BlockFrame | None:
        """The next reply, for a writer that works on several at once. It calls `written` for each."""
        if self._taken == len(self._replies):
            return None
        self._taken += 1
        return self._replies[self._taken - 1][0]

    @property
    def pressed(self) -> bool:
        """Whether something waits for the next reply to be written, or may soon."""
        ends = self.finished or self.refusal is not None
        return ends or not self.room.is_set() or 2 * self._bytes > self._bytes_max or self._held.scarce

    def written(self) -> None:
        """The reply from `next`, or the oldest one from `take`, was written."""
        frame, counted = self._replies.popleft()
        self._taken = max(0, self._taken - 1)
        if counted:
            self._bytes -= len(frame.payload)
            self._held.give(frame.payload)
        if len(self._replies) < REPLIES_MAX:
            self.room.set()

    def close(self) -> None:
        """Drop all replies: the stream has ended."""
        while self._replies:
            self.written()
