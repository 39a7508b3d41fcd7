"""Runs the blocking calls of a data connection (lane) on two threads, so that an event loop can use the lane.

Workers use `LaneThreads` for the lanes of pulls. A server uses it for its first lanes and polls the others
(`paramserver.server.lanes.pool`). The threads pass frames by reference and never copy a payload.
"""

from __future__ import annotations

import contextlib
import queue
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from paramserver.net.lanes import Lane, advance, framed

DIRECT_BYTES_MAX = 256 << 10
"""Sending up to this many bytes costs the event loop less than waking the sending thread."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LaneCallbacks:
    """The functions that a lane's threads call. They must not block, and they reach an event loop through `notify`."""

    received: Callable[[Any, Any], None]
    """Called with the two items of each frame. If it raises an exception, receiving stops."""
    sent: Callable[[], None] = lambda: None
    """Called after the kernel has accepted each frame, possibly before `send` returns."""
    ended: Callable[[Exception | None], None]
    """Called once, with None if the peer closed the lane between two frames, and otherwise with the error."""


def notify(post: Callable[..., object], callback: Callable[[], None], **options: bool) -> None:
    """Schedule `callback` on an event loop with `post`, such as `loop.call_soon_threadsafe`.

    Do nothing if the loop is closed, because a lane's threads can outlive their client or server.
    """
    with contextlib.suppress(RuntimeError):
        post(callback, **options)


class LaneThreads:
    """A thread that receives from a lane and a thread that sends on it. No method blocks.

    Args:
        frames: Receives from the lane, and yields a pair per frame. By default, these are its header and its payload.
        ahead: How many frames may be delivered before the owner calls `taken`, or None for no limit. With 2, the
            thread delivers frames 1 and 2, reads frame 3, and holds it until the owner has taken frame 1.
        closed: Called by the first call of `close`, on the caller's thread.
    """

    def __init__(
        self,
        lane: Lane,
        callbacks: LaneCallbacks,
        *,
        frames: Iterator[tuple[Any, Any]] | None = None,
        ahead: int | None = None,
        closed: Callable[[], None] = lambda: None,
    ) -> None:
        self._lane = lane
        self._callbacks = callbacks
        self._ahead = ahead
        self._received = frames or iter(lane.receive, None)
        self._delivered = 0
        """Counts the first `ahead` frames. Each later frame waits for one call of `taken`."""
        self._taken: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._on_close = closed
        self._frames: queue.SimpleQueue[list[memoryview] | None] = queue.SimpleQueue()
        self._queued = self._done = 0
        self._lock = threading.Lock()
        self._ended = self._closed = False
        # The threads are daemons, so that a training script can exit without calling close().
        self._reader = threading.Thread(target=self._receive, name="lane reader", daemon=True)
        self._writer = threading.Thread(target=self._send, name="lane writer", daemon=True)

    def start(self) -> None:
        self._reader.start()
        self._writer.start()

    def send(self, header: bytes, *payloads: memoryview | bytes) -> None:
        """Queue a frame. The payloads must not change until `sent` is called for the frame."""
        parts = framed(header, *payloads)
        if sum(map(len, payloads)) <= DIRECT_BYTES_MAX and self._queued == self._done and not self._closed:
            with contextlib.suppress(OSError):  # The sending thread waits for room, or gets the same error.
                advance(parts, self._lane.connection.sendmsg(parts, (), socket.MSG_DONTWAIT))
        if parts:
            self._queued += 1
            self._frames.put(parts)
        else:
            self._callbacks.sent()

    def taken(self) -> None:
        """Allow the delivery of one more frame."""
        if self._ahead is not None:
            self._taken.put(None)

    def close(self) -> None:
        """Shut the lane down and let both threads exit. Queued frames may be lost."""
        if not self._closed:
            self._closed = True
            self._lane.end()
            self._frames.put(None)
            self.taken()  # The reader thread may be blocked until `taken` is called, so wake it.
            self._on_close()

    def _receive(self) -> None:
        problem: Exception | None = None
        try:
            for frame in self._received:
                if self._ahead is None or self._wait_for_room(self._ahead):
                    self._callbacks.received(*frame)
                del frame
        except Exception as error:
            problem = error
        self._end(problem)

    def _wait_for_room(self, ahead: int) -> bool:
        """Wait until another frame may be delivered. Return False if the lane was closed."""
        if self._delivered < ahead:
            self._delivered += 1
        elif not self._closed:
            self._taken.get()
        return not self._closed

    def _send(self) -> None:
        try:
            while (parts := self._frames.get()) is not None:
                while parts:
                    advance(parts, self._lane.connection.sendmsg(parts))
                self._callbacks.sent()
                self._done += 1
        except Exception as error:
            self._end(error)
        self._lane.end()
        self._reader.join()
        self._lane.close()  # Neither thread uses the socket any more.
        del self._callbacks  # They refer to the owner, which refers to this object.

    def _end(self, problem: Exception | None) -> None:
        with self._lock:
            first, self._ended = not self._ended, True
        if first:
            self._callbacks.ended(problem)
