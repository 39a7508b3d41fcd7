"""Decides what one push stream sends next, and passes its replies to the shard's push. It does no I/O.

A conversation keeps no record of what it has sent. Each `Sent` holds that progress instead, and the stream passes the
last one back. A new stream therefore starts at the lowest unacknowledged block, and a call that Ctrl-C interrupts can
be repeated. One thread at a time calls the methods, which is either the event loop or the user of the stream's lane.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from paramserver.wire import previous_release
from paramserver.wire.frames import BlockStatus
from paramserver.wire.runs import REWIND, Reply, Run, payload_of


class Push(Protocol):
    """The blocks that one group receives for one step (`ShardPush`), or as initial values (`InitialPush`)."""

    step: int
    last_block: int
    is_one_entry: bool
    """Whether all blocks form one run, which the leader logs in one entry (Y7 one-entry-per-push)."""
    is_dropped: bool

    @property
    def unacknowledged(self) -> Collection[int]: ...

    def due_release(self, sent: Run | None) -> Run | None:
        """Return the RELEASE that must be sent now. `sent` is the last one on this stream."""

    def run_from(self, cursor: int, bytes_max: int) -> tuple[Run, Sequence[int], int] | None:
        """Return the next run, its block numbers and the cursor after it, or None if no block is ready."""

    def place_payloads(self, reply: Reply, sizes: Sequence[int]) -> None:
        """Set the payloads of a reply that can be received into their final place."""

    def handle(self, reply: Reply) -> None: ...

    def store_position(self) -> None:
        """Store the position separately, because the leader cannot log it with the run."""


class Listener(Protocol):
    """The pusher, as a conversation sees it."""

    push: Push | None
    acknowledged: Callable[[], None]
    """Called at least once when all blocks of `push` are acknowledged."""

    def wake(self) -> None: ...

    def warn(self, warnings: Sequence[str]) -> None: ...


@dataclass(slots=True)
class Sent:
    """Frames to send, and the stream's progress after them."""

    runs: Sequence[Run]
    resend: Reply | None = None
    """The last RESEND that was answered."""
    push: Push | None = None
    cursor: int = 0
    release: Run | None = None
    is_last: bool = False
    """Whether nothing follows until the stream is woken."""


_NOTHING = Sent(())
_OF_STREAM = frozenset({BlockStatus.STREAM_OPEN, BlockStatus.RELEASED, BlockStatus.RESEND})


class Conversation:
    """Implements `transport.network.Conversation`. `greeted` is called when the leader has accepted the stream."""

    def __init__(self, listener: Listener, greeted: Callable[[], object]) -> None:
        self._listener, self._greeted = listener, greeted
        self._greeting: Reply | None = None
        self._resend: Reply | None = None
        self._bundles = False

    def frames_after(self, last: Sent | None, bytes_max: int) -> Sent | None:
        last, push, resend = last or _NOTHING, self._listener.push, self._resend
        if last.resend is not resend:
            return Sent((REWIND,), resend)
        if self._greeting is None or push is None or push.is_dropped or not push.unacknowledged:
            return None
        cursor, released = (last.cursor, last.release) if last.push is push else (0, None)
        if (release := push.due_release(released)) is not None:
            return Sent((release,), resend, push, cursor, release)
        if (found := push.run_from(cursor, bytes_max)) is None:
            return None
        run, numbers, cursor = found
        runs = (run,) if self._greeting.runs else self._for_previous_release(push, run, numbers)
        is_last = numbers[-1] == push.last_block and not run.more
        return Sent(runs, resend, push, cursor, released, is_last) if runs else None

    def _for_previous_release(self, push: Push, run: Run, numbers: Sequence[int]) -> Sequence[Run]:
        """Translate a run for a leader of 0.12.0. Return nothing if the run must wait for its position."""
        if run.position and not self._bundles:
            push.store_position()
            return ()
        return previous_release.single_blocks(run, numbers, bundle=push.is_one_entry and self._bundles)

    def make_room(self, reply: Reply, sizes: Sequence[int]) -> list[memoryview]:
        if not any(sizes):
            return []
        if (push := self._push_of(reply)) is not None:
            push.place_payloads(reply, sizes)
        for block, size in zip(reply.blocks, sizes, strict=True):
            if len(block.payload) != size:
                block.payload = np.empty(size, np.uint8).data
        return list(filter(len, map(payload_of, reply.blocks)))

    def received(self, reply: Reply) -> None:
        listener = self._listener
        if reply.warnings:
            listener.warn(reply.warnings)
        if reply.status is BlockStatus.RESEND:
            self._resend = reply
            listener.wake()
            return
        self._bundles = reply.bundles
        if reply.status is BlockStatus.STREAM_OPEN:
            self._greeting = reply
            self._greeted()
            listener.wake()
        elif (push := self._push_of(reply)) is not None:
            push.handle(reply)
            if not push.unacknowledged:
                listener.acknowledged()

    def _push_of(self, reply: Reply) -> Push | None:
        """Return the push that a reply concerns. Replies to other steps are ignored."""
        push = self._listener.push
        if push is None or push.is_dropped or reply.step != push.step or reply.status in _OF_STREAM:
            return None
        return push
