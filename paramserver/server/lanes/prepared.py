"""Receives the requests of a prepared connection on a lane, and sends their responses, all on the event loop.

A small lookup that needs no waiting takes one callback: one receive, the lookup, and one send. Any other request gets
a task. Both take turns with all other lookups (`pace.py`), and so does each piece of a large response.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

from paramserver.common.errors import Refusal
from paramserver.net import lanes
from paramserver.server.calls.pace import Pace
from paramserver.wire.prepared import REQUEST_BYTES_MAX, ROWS_BYTES_MAX, WORD, Request, size_of

log = logging.getLogger(__name__)

BUFFER_BYTES = 8 << 10
"""A request up to this size takes one system call. A larger one gets a buffer of its own."""
PIECE_BYTES = 512 << 10
"""The most bytes that one turn sends."""


class Responder(Protocol):
    def decode(self, message: bytes | bytearray) -> Request: ...

    def respond_at_once(self, request: Request) -> list[memoryview] | None: ...

    async def respond_later(
        self, request: Request, send: Callable[[list[memoryview]], Awaitable[None]], rows_bytes_max: int
    ) -> None: ...


class PreparedLane:
    """The server's end of one lane. A client that sends a request before it has its last response is disconnected."""

    def __init__(self, lane: lanes.Lane, lookups: Responder, pace: Pace) -> None:
        self._socket = lane.connection
        self._descriptor = self._socket.fileno()
        self._lookups = lookups
        self._pace = pace
        self._loop = asyncio.get_running_loop()
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._small = self._buffer = bytearray(BUFFER_BYTES)
        self._received = 0
        self._responding: asyncio.Task[None] | None = None

    async def serve(self) -> None:
        """Serve requests until the lane breaks or the call is cancelled. The caller closes the lane."""
        self._socket.setblocking(False)
        self._loop.add_reader(self._descriptor, self._readable)
        try:
            await self._ended
        finally:
            self._loop.remove_reader(self._descriptor)
            self._loop.remove_writer(self._descriptor)
            if self._responding is not None:
                self._responding.cancel()

    def _end(self) -> None:
        if not self._ended.done():
            self._loop.remove_reader(self._descriptor)
            self._ended.set_result(None)

    def _readable(self) -> None:
        try:
            message = self._receive()
            request = self._lookups.decode(message)
            response = self._lookups.respond_at_once(request) if self._pace.take_free_turn() else None
            if response is None:
                self._start(self._lookups.respond_later(request, self._send, ROWS_BYTES_MAX))
            elif self._send_some(response):
                self._start(self._send(response))
        except BlockingIOError:
            return
        except OSError, Refusal:
            self._end()
        except Exception:
            log.exception("a lookup failed")
            self._end()

    def _receive(self) -> bytes | bytearray:
        """Return the next request. Raise `BlockingIOError` if it is still incomplete."""
        while True:
            room = memoryview(self._buffer)[self._received :] if self._received else self._buffer
            count = self._socket.recv_into(room)
            if not count or self._responding is not None:
                raise lanes.LaneBroken("the client has closed the lane, or has not waited for its response")
            self._received += count
            if self._received < WORD:
                continue
            size = size_of(self._buffer)
            if self._received == size:
                message = self._small[:size] if self._buffer is self._small else self._buffer
                self._buffer, self._received = self._small, 0
                return message
            if not self._received < size <= REQUEST_BYTES_MAX:
                raise lanes.LaneBroken(f"received a request of {size} bytes")
            if size > len(self._buffer):
                self._buffer = self._small + bytes(size - len(self._small))

    def _start(self, responding: Coroutine[Any, Any, None]) -> None:
        self._responding = self._loop.create_task(responding, name="prepared lookup")
        self._responding.add_done_callback(self._responded)

    def _responded(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            if not isinstance(error, OSError):  # This includes the `TimeoutError` of a client that does not read.
                log.error("a lookup failed", exc_info=error)
            self._end()

    def _send_some(self, buffers: list[memoryview]) -> bool:
        """Send up to one piece without waiting, and remove it from `buffers`. Return whether anything is left.

        Only the last buffer can be large.
        """
        try:
            lanes.advance(buffers, self._socket.sendmsg([*buffers[:-1], buffers[-1][:PIECE_BYTES]]))
        except BlockingIOError:
            return True
        return bool(buffers)

    async def _send(self, buffers: list[memoryview]) -> None:
        while self._send_some(buffers):
            writable = asyncio.Event()
            self._loop.add_writer(self._descriptor, writable.set)
            await writable.wait()
            self._loop.remove_writer(self._descriptor)
            await self._pace.turn()
        # The client may send its next request before this task has ended.
        self._responding = None
