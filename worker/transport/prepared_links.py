"""The client's end of a prepared connection (`wire/prepared.py`), called a *link*.

A link carries one request at a time, on a data connection (lane) or on the gRPC stream that opened it. A lane also
works on the caller's thread, without the client's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Protocol, TypeAlias

import numpy as np

from paramserver.common.errors import Refusal
from paramserver.net import lanes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.prepared import DECLINED, ROWS_BYTES_MAX, STREAM_ROWS_BYTES_MAX, WORD, size_of
from paramserver.worker.transport.network import StreamEnded

_NOTHING = memoryview(b"")


class Call(Protocol):
    """A gRPC stream of bytes. `write` raises `StreamEnded`, and `read` raises `Refusal`."""

    async def write(self, data: bytes) -> None: ...

    async def read(self) -> bytes | None: ...

    def cancel(self) -> None: ...


class Silent(Exception):
    """The server made no progress in time."""


class LaneLink:
    """A link on a lane. Only one caller at a time may use it. Its methods raise `OSError` or `Silent`."""

    rows_bytes_max = ROWS_BYTES_MAX

    def __init__(self, address: str, lane: lanes.Lane, call: Call) -> None:
        self.address = address
        self.owes = False
        """Whether the response to the last request is incomplete."""
        self._call = call
        self._socket = lane.connection
        self._socket.setblocking(False)
        self._descriptor = self._socket.fileno()
        self._buffered: Callable[[], int] = getattr(self._socket, "pending", int)
        """Returns whether TLS has buffered bytes, which a poll cannot see."""
        self._poll = select.poll()
        self._unsent: list[memoryview] = []
        self._response, self._received = _NOTHING, 0

    def send_now(self, request: bytes, response_bytes: int, patience_s: float, deadline_s: float) -> None:
        """Send a request on this thread. `response_bytes` is the size of the response, unless it is declined.

        The call raises `Silent` after `patience_s` without progress, or at `deadline_s` of the monotonic clock.
        """
        if self._begin(request, response_bytes):
            self._block(self._sending(), select.POLLOUT, patience_s, deadline_s)

    def receive_now(self, patience_s: float, deadline_s: float) -> memoryview:
        """Wait for the response on this thread."""
        self._block(self._receiving(), select.POLLIN, patience_s, deadline_s)
        return self._take_response()

    async def send(self, request: bytes, response_bytes: int, patience_s: float) -> None:
        if self._begin(request, response_bytes):
            await self._await(self._sending(), select.POLLOUT, patience_s)

    async def receive(self, patience_s: float) -> memoryview:
        """Wait for the response. After `Silent` or a cancellation, another call continues where this one stopped."""
        if self._unsent:
            raise lanes.LaneBroken("the request was sent only in part")
        await self._await(self._receiving(), select.POLLIN, patience_s)
        return self._take_response()

    def close(self) -> None:
        """Close the link. Call this on the event loop."""
        self._socket.close()
        self._call.cancel()

    def _begin(self, request: bytes, response_bytes: int) -> bool:
        """Send as much of the request as the socket accepts, and return whether anything is left."""
        self.owes, self._unsent = True, [memoryview(request)]
        self._response, self._received = np.empty(response_bytes, np.uint8).data, 0
        return self._send_some()

    def _send_some(self) -> bool:
        try:
            lanes.advance(self._unsent, self._socket.sendmsg(self._unsent))
        except BlockingIOError:
            return True
        return bool(self._unsent)

    def _take_response(self) -> memoryview:
        response, self._response, self.owes = self._response[: self._received], _NOTHING, False
        return response

    # --- These generators never block. They yield whenever they must wait for the socket.

    def _sending(self) -> Iterator[None]:
        yield
        while self._send_some():
            yield

    def _receiving(self) -> Iterator[None]:
        response = self._response
        while self._received < WORD or self._received < size_of(response):
            if self._received == len(response):
                raise lanes.LaneBroken("the server's response is longer than the request allows")
            if not self._buffered():
                yield
            try:
                count = self._socket.recv_into(response[self._received :])
            except BlockingIOError:
                continue
            if not count:
                raise lanes.LaneBroken("the server closed the connection")
            self._received += count

    def _block(self, steps: Iterator[None], event: int, patience_s: float, deadline_s: float) -> None:
        self._poll.register(self._descriptor, event)
        for _ in steps:
            wait_s = min(patience_s, deadline_s - time.monotonic())
            if wait_s <= 0 or not self._poll.poll(1000 * wait_s):
                raise Silent

    async def _await(self, steps: Iterator[None], event: int, patience_s: float) -> None:
        loop, reads = asyncio.get_running_loop(), event == select.POLLIN
        for _ in steps:
            ready: asyncio.Future[bool] = loop.create_future()
            (loop.add_reader if reads else loop.add_writer)(self._descriptor, _settle, ready, True)
            timer = loop.call_later(patience_s, _settle, ready, False)
            try:
                if not await ready:
                    raise Silent
            finally:
                timer.cancel()
                (loop.remove_reader if reads else loop.remove_writer)(self._descriptor)


def _settle(ready: asyncio.Future[bool], value: bool) -> None:
    if not ready.done():
        ready.set_result(value)


class StreamLink:
    """A link on a gRPC stream, with the asynchronous methods of `LaneLink`. It cannot continue after an error."""

    rows_bytes_max = STREAM_ROWS_BYTES_MAX

    def __init__(self, address: str, call: Call) -> None:
        self.address = address
        self.owes = False
        self._call = call
        self._interrupted = False

    async def send(self, request: bytes, response_bytes: int, patience_s: float) -> None:
        self.owes = True
        await self._patiently(lambda: self._call.write(_frame(message=request)), patience_s)

    async def receive(self, patience_s: float) -> memoryview:
        data = await self._patiently(self._call.read, patience_s)
        if data is None:
            raise lanes.LaneBroken("the server ended the stream")
        self.owes = False
        return memoryview(bytearray(pb.PreparedFrame.FromString(data).message or DECLINED))

    async def _patiently(self, work: Callable[[], Awaitable[bytes | None]], patience_s: float) -> bytes | None:
        if self._interrupted:
            raise lanes.LaneBroken("an earlier call on the stream was interrupted")
        self._interrupted = True
        try:
            async with asyncio.timeout(patience_s):
                result = await work()
        except TimeoutError:
            raise Silent from None
        except (Refusal, StreamEnded) as error:
            raise lanes.LaneBroken(f"the stream ended: {error}") from None
        self._interrupted = False
        return result

    def close(self) -> None:
        self._call.cancel()


Link: TypeAlias = LaneLink | StreamLink


async def open_link(
    address: str,
    call: Call,
    model: pb.PreparedModel,
    connect: Callable[[lanes.LaneOffer], Awaitable[lanes.Lane | None]] | None = None,
) -> Link | None:
    """Prepare a new `PrepareLookups` call. `connect` opens a lane. Return None if the server provides no link.

    Servers before 0.12.0 reject the call.
    """
    model.lane = 0 if connect is None else lanes.VERSION
    link: Link | None = None
    try:
        with contextlib.suppress(Refusal, StreamEnded, TimeoutError):
            async with asyncio.timeout(lanes.ANSWER_S):
                await call.write(_frame(prepare=model))
                data = await call.read()
            if data is not None:
                link = await _link_of(address, call, pb.PreparedFrame.FromString(data), connect)
    finally:
        if link is None:
            call.cancel()
    return link


async def _link_of(
    address: str,
    call: Call,
    first: pb.PreparedFrame,
    connect: Callable[[lanes.LaneOffer], Awaitable[lanes.Lane | None]] | None,
) -> Link | None:
    if connect is None or not first.HasField("lane"):
        return StreamLink(address, call)
    lane = await connect(lanes.LaneOffer(first.lane.port, first.lane.key, first.lane.version))
    return None if lane is None else LaneLink(address, lane, call)


def _frame(*, prepare: pb.PreparedModel | None = None, message: bytes = b"") -> bytes:
    return pb.PreparedFrame(prepare=prepare, message=message).SerializeToString()
