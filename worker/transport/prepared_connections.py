"""The client's end of a prepared connection (`wire/prepared.py`).

A connection carries one request at a time, on a data connection (lane) or on the gRPC stream that opened it. A lane
also works on the caller's thread, without the client's event loop.

A call that stops while it waits leaves the connection intact. After any other error or an interrupt, the connection may
have lost count of its bytes, so `receive` raises (R15 interrupted-reads).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from time import monotonic
from typing import Protocol, TypeAlias

import numpy as np

from paramserver.common.errors import Refusal
from paramserver.net import lanes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.prepared import DECLINED, ROWS_BYTES_MAX, STREAM_ROWS_BYTES_MAX, WORD, size_of
from paramserver.worker.transport.network import StreamEnded

ZEROED_BYTES_MAX = 32 << 10
_NOTHING = memoryview(b"")
_DONT_WAIT = int(socket.MSG_DONTWAIT)


class Call(Protocol):
    """A gRPC stream of bytes. `write` raises `StreamEnded`, and `read` raises `Refusal`."""

    async def write(self, data: bytes) -> None: ...

    async def read(self) -> bytes | None: ...

    def cancel(self) -> None: ...


class Silent(Exception):
    """The server made no progress in time."""


@dataclass(slots=True, eq=False)
class Waiter:
    """How one lookup waits for its servers."""

    patience_s: float
    """How long a server may make no progress."""
    blocks: bool = False
    """Whether the lookup blocks its thread. Otherwise it runs on the event loop."""
    deadline_s: float = math.inf
    """When a lookup that blocks stops waiting, on the monotonic clock. On the event loop, it is cancelled instead."""
    address: str = ""
    """The server that the lookup waited for last, and that therefore caused any error."""
    is_over: bool = False
    """Set when the lookup no longer touches its connections."""


class LaneConnection:
    """A connection on a lane. Only one caller at a time may use it. Its methods raise `OSError` or `Silent`."""

    rows_bytes_max = ROWS_BYTES_MAX

    def __init__(self, address: str, lane: lanes.Lane, call: Call) -> None:
        self.address = address
        self.owes = False
        """Whether the response to the last request is incomplete."""
        self._is_intact = True
        self._call = call
        # The socket blocks, so that a response takes one system call. The event loop passes MSG_DONTWAIT instead.
        self._socket = lane.connection
        self._timeout_s: float | None = None
        self._response, self._received = _NOTHING, 0

    async def send(self, request: bytes, response_bytes: int, waiter: Waiter) -> None:
        """Send a request. `response_bytes` is the size of the response, unless the request is declined."""
        waiter.address = self.address
        if waiter.blocks and waiter.patience_s != self._timeout_s:
            self._set_timeout(waiter.patience_s)
        self._is_intact = False
        self.owes = True
        # Unlike a bytearray, a NumPy array is not filled with zeros, but it takes longer to create.
        large = response_bytes > ZEROED_BYTES_MAX
        self._response = memoryview(np.empty(response_bytes, np.uint8).data if large else bytearray(response_bytes))
        self._received = 0
        unsent: bytes | memoryview = request
        while unsent:
            try:
                sent = self._socket.send(unsent, 0 if waiter.blocks else _DONT_WAIT)
            except BlockingIOError:
                await self._ready(waiter, writes=True)
            else:
                unsent = memoryview(unsent)[sent:] if sent < len(unsent) else b""
        self._is_intact = True

    async def receive(self, waiter: Waiter) -> memoryview:
        """Wait for the response. After `Silent` or a cancellation, another call continues where this one stopped."""
        waiter.address = self.address
        if not self._is_intact:
            raise lanes.LaneBroken("an earlier call on the connection was interrupted")
        response, received = self._response, self._received
        size = len(response)
        while received < size:
            if waiter.blocks and (left_s := waiter.deadline_s - monotonic()) < waiter.patience_s:
                self._set_timeout(left_s)
            self._is_intact = False
            try:
                room = response[received:] if received else response
                count = self._socket.recv_into(room, 0, 0 if waiter.blocks else _DONT_WAIT)
            except BlockingIOError:
                self._received, self._is_intact = received, True
                await self._ready(waiter, writes=False)
                continue
            if not count:
                raise lanes.LaneBroken("the server closed the connection")
            if (received := received + count) >= WORD:
                size = size_of(response)
                if not received <= size <= len(response):
                    raise lanes.LaneBroken(f"a response of {size} bytes does not fit the request")
        self.owes, self._response = False, _NOTHING
        return response if size == len(response) else response[:size]

    def close(self) -> None:
        """Close the connection. Call this on the event loop."""
        self._socket.close()
        self._call.cancel()

    def _set_timeout(self, timeout_s: float) -> None:
        self._timeout_s, limit = None, lanes.timeval(max(1, math.ceil(1000 * timeout_s)))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)
        self._timeout_s = timeout_s

    async def _ready(self, waiter: Waiter, *, writes: bool) -> None:
        """Wait until the socket is ready. A call that blocks has already waited, until the socket's timeout."""
        if waiter.blocks:
            raise Silent
        loop, descriptor = asyncio.get_running_loop(), self._socket.fileno()
        ready: asyncio.Future[bool] = loop.create_future()
        (loop.add_writer if writes else loop.add_reader)(descriptor, _settle, ready, True)
        timer = loop.call_later(waiter.patience_s, _settle, ready, False)
        try:
            if not await ready:
                raise Silent
        finally:
            timer.cancel()
            (loop.remove_writer if writes else loop.remove_reader)(descriptor)


def _settle(ready: asyncio.Future[bool], value: bool) -> None:
    if not ready.done():
        ready.set_result(value)


class StreamConnection:
    """Like `LaneConnection`, on a gRPC stream. It needs the event loop, and cannot continue after an error."""

    rows_bytes_max = STREAM_ROWS_BYTES_MAX

    def __init__(self, address: str, call: Call) -> None:
        self.address = address
        self.owes = False
        self._call = call
        self._interrupted = False

    async def send(self, request: bytes, response_bytes: int, waiter: Waiter) -> None:
        self.owes = True
        await self._patiently(lambda: self._call.write(_frame(message=request)), waiter)

    async def receive(self, waiter: Waiter) -> memoryview:
        data = await self._patiently(self._call.read, waiter)
        if data is None:
            raise lanes.LaneBroken("the server ended the stream")
        self.owes = False
        return memoryview(bytearray(pb.PreparedFrame.FromString(data).message or DECLINED))

    async def _patiently(self, work: Callable[[], Awaitable[bytes | None]], waiter: Waiter) -> bytes | None:
        waiter.address = self.address
        if self._interrupted:
            raise lanes.LaneBroken("an earlier call on the stream was interrupted")
        self._interrupted = True
        try:
            async with asyncio.timeout(waiter.patience_s):
                result = await work()
        except TimeoutError:
            raise Silent from None
        except (Refusal, StreamEnded) as error:
            raise lanes.LaneBroken(f"the stream ended: {error}") from None
        self._interrupted = False
        return result

    def close(self) -> None:
        self._call.cancel()


PreparedConnection: TypeAlias = LaneConnection | StreamConnection


async def open_connection(
    address: str,
    call: Call,
    model: pb.PreparedModel,
    connect: Callable[[lanes.LaneOffer], Awaitable[lanes.Lane | None]] | None = None,
) -> PreparedConnection | None:
    """Prepare a new `PrepareLookups` call. `connect` opens a lane. Return None if the server provides no connection."""
    model.lane = 0 if connect is None else lanes.VERSION
    connection: PreparedConnection | None = None
    try:
        with contextlib.suppress(Refusal, StreamEnded, TimeoutError):
            async with asyncio.timeout(lanes.ANSWER_S):
                await call.write(_frame(prepare=model))
                data = await call.read()
            if data is not None:
                connection = await _connection_of(address, call, pb.PreparedFrame.FromString(data), connect)
    finally:
        if connection is None:
            call.cancel()
    return connection


async def _connection_of(
    address: str,
    call: Call,
    first: pb.PreparedFrame,
    connect: Callable[[lanes.LaneOffer], Awaitable[lanes.Lane | None]] | None,
) -> PreparedConnection | None:
    if connect is None or not first.HasField("lane"):
        return StreamConnection(address, call)
    lane = await connect(lanes.LaneOffer(first.lane.port, first.lane.key, first.lane.version))
    return None if lane is None else LaneConnection(address, lane, call)


def _frame(*, prepare: pb.PreparedModel | None = None, message: bytes = b"") -> bytes:
    return pb.PreparedFrame(prepare=prepare, message=message).SerializeToString()
