"""Queues the leader's replies to one push stream until they are sent. It is used only on the event loop.

Replies are sent in order. While REPLIES_MAX replies are queued, the server reads no more runs from the stream.

The memory for queued weights is limited per stream and per node. Beyond either limit, a reply is sent without its
weights, and the worker pulls them separately. As an exception, a reply always keeps its weights if no other reply is
queued.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace

from paramserver.common.errors import Refusal
from paramserver.server.calls.limits import Limits
from paramserver.server.calls.read_budget import RetainedBuffers
from paramserver.server.observe.load import StreamLoad
from paramserver.wire.frames import BlockStatus
from paramserver.wire.runs import Reply, Run, payload_of

REPLIES_MAX = 64
"""The number of queued replies at which the server stops reading from the stream."""

_UNREQUESTED = (BlockStatus.STREAM_OPEN, BlockStatus.SUMMED, BlockStatus.TIMES)


class StreamOutbox:
    """The reply queue of one stream. It implements `paramserver.server.shard.leader.streams.Sink`."""

    def __init__(self, held: RetainedBuffers, limits: Limits) -> None:
        self.refusal: Refusal | None = None
        self.unanswered = 0
        """The number of blocks that were offered to the leader and have no reply yet."""
        self.finished = False
        """Whether the client has sent its last frame."""
        self._rewound = False
        """Whether the leader has dropped runs and asked the client to resend them. The dropped runs never get a reply,
        so `unanswered` is too high from then on.
        """
        self.bare = 0
        """The number of replies whose weights were omitted."""
        self.has_room = True
        """Whether the server may offer the stream's next run to the leader."""
        self._held = held
        self._load = StreamLoad()
        self._bytes_max = limits.stream_replies_bytes_max
        self._bytes = 0
        self._replies: deque[tuple[Reply, int, Sequence[memoryview | bytes]]] = deque()
        """The queued replies, each with the size of its payloads, and those that count toward the memory limits."""
        self._send: Callable[[Reply], None] | None = None
        self._changed: Callable[[], None] = _nothing

    def connect(self, send: Callable[[Reply], None], changed: Callable[[], None], load: StreamLoad) -> None:
        """Pass every reply to `send`, beginning with the queued ones. Call `written` once each of them is sent.

        `changed` is called whenever `has_room` or `is_over` may have become true. `load` counts the stream's traffic.
        """
        self._send, self._changed, self._load = send, changed, load
        for reply, _, _ in tuple(self._replies):
            send(reply)
        changed()

    @property
    def is_over(self) -> bool:
        """Whether all replies are sent, and the stream has failed or the client expects no further reply."""
        is_complete = self.finished and (self.unanswered <= 0 or self._rewound)
        return not self._replies and (is_complete or self.refusal is not None)

    def expect(self, run: Run, size: int) -> None:
        """Record that a run with `size` bytes of payloads is offered to the leader."""
        self.unanswered += 0 if run.more else len(run.blocks)
        self._load.pushed(size, len(run.blocks))

    def reply(self, reply: Reply) -> None:
        self._rewound |= reply.status is BlockStatus.RESEND
        if reply.status not in _UNREQUESTED:
            self.unanswered -= len(reply.blocks)
        weights = list(filter(len, map(payload_of, reply.blocks)))
        size = sum(map(len, weights))
        # A reply may carry gradient sums instead of weights. A sum is never omitted, because the worker could not pull
        # it later. Omitting it would not save memory either, because the leader keeps it anyway. REPLIES_MAX limits the
        # number of queued sums.
        if not weights or reply.status is BlockStatus.SUMMED:
            weights = []
        elif self._bytes + size <= self._bytes_max and self._held.take(weights):
            self._bytes += size
        elif self._replies:
            reply, size, weights = _without_weights(reply), 0, []
            self.bare += 1
        else:
            weights = []
        self._replies.append((reply, size, weights))
        self.has_room &= len(self._replies) < REPLIES_MAX
        if self._send is not None:
            self._send(reply)

    def end(self, refusal: Refusal) -> None:
        """End the stream with an error. Replies that are already queued are still sent."""
        if self.refusal is None:
            self.refusal = refusal
        self._changed()

    def finish(self) -> None:
        self.finished = True
        self._changed()

    @property
    def needs_prompt_wakeup(self) -> bool:
        """Whether `written` should be called promptly, because the stream is ending or is close to a limit."""
        ends = self.finished or self.refusal is not None
        return ends or not self.has_room or 2 * self._bytes > self._bytes_max or self._held.scarce

    def written(self) -> None:
        """Remove the oldest reply, which has been sent, and release its memory."""
        if self._send is None:
            return  # The stream was closed while a thread was sending the reply.
        _, size, weights = self._replies.popleft()
        self._load.returned(size)
        if weights:
            self._bytes -= size
            self._held.give(weights)
        if not self.has_room or self.finished or self.refusal is not None:
            self.has_room = len(self._replies) < REPLIES_MAX
            self._changed()

    def close(self) -> None:
        """Drop all replies after the stream has ended."""
        self._send, self._changed, self.has_room, self._bytes = None, _nothing, False, 0
        while self._replies:
            self._held.give(self._replies.popleft()[2])


def _nothing() -> None:
    pass


def _without_weights(reply: Reply) -> Reply:
    return replace(reply, blocks=[replace(one, payload=b"", crc=0) if one.payload else one for one in reply.blocks])
