"""The client's end of a prepared connection (`wire/prepared.py`), called a *link*.

A link carries one request at a time, on a data connection (lane) or on the gRPC stream that opened it. A lane also
works on the caller's thread, without the client's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
from collections.abc import Awaitable, Callable
from time import monotonic
from typing import Any, Protocol, TypeAlias

import numpy as np

from paramserver.common.errors import Refusal
from paramserver.net import lanes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.prepared import DECLINED, ROWS_BYTES_MAX, STREAM_ROWS_BYTES_MAX, WORD, size_of
from paramserver.worker.transport.network import StreamEnded

ZEROED_BYTES_MAX = 32 << 10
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
        # The socket blocks, so that a response takes one system call. The event loop passes MSG_DONTWAIT instead.
        self._socket = lane.connection
        self._patience_s = 0.0
        """The timeout that the socket has."""
        self._unsent: list[memoryview] = []
        self._response, self._received = _NOTHING, 0

    def send_now(self, request: bytes, response_bytes: int, patience_s: float) -> None:
        """Send a request on this thread. `response_bytes` is the size of the response, unless it is declined."""
        if patience_s != self._patience_s:
            self._set_patience(patience_s)
        try:
            self._begin(request, response_bytes, 0)
            while self._unsent:
                lanes.advance(self._unsent, self._socket.sendmsg(self._unsent))
        except BlockingIOError:
            raise Silent from None

    def receive_now(self, patience_s: float, deadline_s: float) -> memoryview:
        """Wait for the response on this thread, but not beyond `deadline_s` of the monotonic clock."""
        try:
            while True:
                if (left_s := deadline_s - monotonic()) < patience_s:
                    self._set_patience(left_s)
                if (response := self._receive_some(0)) is not None:
                    return response
        except BlockingIOError:
            raise Silent from None

    async def send(self, request: bytes, response_bytes: int, patience_s: float) -> None:
        try:
            self._begin(request, response_bytes, socket.MSG_DONTWAIT)
        except BlockingIOError:
            self._unsent = [memoryview(request)]
        while self._unsent:
            await self._ready(patience_s, writes=True)
            with contextlib.suppress(BlockingIOError):
                lanes.advance(self._unsent, self._socket.sendmsg(self._unsent, (), socket.MSG_DONTWAIT))

    async def receive(self, patience_s: float) -> memoryview:
        """Wait for the response. After `Silent` or a cancellation, another call continues where this one stopped."""
        if self._unsent:
            raise lanes.LaneBroken("the request was sent only in part")
        while True:
            try:
                if (response := self._receive_some(socket.MSG_DONTWAIT)) is not None:
                    return response
            except BlockingIOError:
                await self._ready(patience_s, writes=False)

    def close(self) -> None:
        """Close the link. Call this on the event loop."""
        self._socket.close()
        self._call.cancel()

    def _set_patience(self, patience_s: float) -> None:
        self._patience_s, limit = patience_s, lanes.timeval(max(1, math.ceil(1000 * patience_s)))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)

    def _begin(self, request: bytes, response_bytes: int, flags: int) -> None:
        """Send as much of a request as the socket accepts, and leave the rest in `_unsent`."""
        self.owes, self._received = True, 0
        # Unlike a bytearray, a NumPy array is not filled with zeros, but it takes longer to create.
        large = response_bytes > ZEROED_BYTES_MAX
        self._response = memoryview(np.empty(response_bytes, np.uint8).data if large else bytearray(response_bytes))
        if (sent := self._socket.send(request, flags)) < len(request):
            self._unsent = [memoryview(request)[sent:]]

    def _receive_some(self, flags: int) -> memoryview | None:
        """Receive once, and return the response if it is complete."""
        response, received = self._response, self._received
        count = self._socket.recv_into(response[received:] if received else response, 0, flags)
        if not count:
            raise lanes.LaneBroken("the server closed the connection")
        self._received = received = received + count
        if received < len(response):
            if received < WORD or received < size_of(response) <= len(response):
                return None
            response = response[:received]
        if size_of(response) != received:
            raise lanes.LaneBroken(f"a response of {size_of(response)} bytes does not fit the request")
        self.owes, self._response = False, _NOTHING
        return response

    async def _ready(self, patience_s: float, *, writes: bool) -> None:
        loop, descriptor = asyncio.get_running_loop(), self._socket.fileno()
        ready: asyncio.Future[bool] = loop.create_future()
        (loop.add_writer if writes else loop.add_reader)(descriptor, _settle, ready, True)
        timer = loop.call_later(patience_s, _settle, ready, False)
        try:
            if not await ready:
                raise Silent
        finally:
            timer.cancel()
            (loop.remove_writer if writes else loop.remove_reader)(descriptor)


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


class Links:
    """The link to a server that reads rows, and in a quorum read the link to its witness, which receives `probe`.

    The methods are those of a link, and return the responses of both. Those for the caller's thread need `on_lanes`.
    """

    def __init__(self, reader: Link, witness: Link | None, probe: bytes, probed_bytes: int) -> None:
        self._reader: Any = reader
        self._witness: Any = witness
        self._probe, self._probed_bytes = probe, probed_bytes
        self.rows_bytes_max = reader.rows_bytes_max
        self.on_lanes = isinstance(reader, LaneLink) and not isinstance(witness, StreamLink)
        self.waits_for = reader.address
        """The server that these links worked on last, and that therefore caused any error."""

    @property
    def owes(self) -> bool:
        owes: bool = self._reader.owes or (self._witness is not None and self._witness.owes)
        return owes

    def send_now(self, request: bytes, response_bytes: int, patience_s: float) -> None:
        # The probe comes first, so that its response has usually arrived when the rows do.
        if self._witness is not None:
            self.waits_for = self._witness.address
            self._witness.send_now(self._probe, self._probed_bytes, patience_s)
        self.waits_for = self._reader.address
        self._reader.send_now(request, response_bytes, patience_s)

    def receive_now(self, patience_s: float, deadline_s: float) -> tuple[memoryview, bytes]:
        response = self._reader.receive_now(patience_s, deadline_s)
        if self._witness is None:
            return response, b""
        self.waits_for = self._witness.address
        return response, self._whole(self._witness.receive_now(patience_s, deadline_s))

    async def send(self, request: bytes, response_bytes: int, patience_s: float) -> None:
        if self._witness is not None:
            self.waits_for = self._witness.address
            await self._witness.send(self._probe, self._probed_bytes, patience_s)
        self.waits_for = self._reader.address
        await self._reader.send(request, response_bytes, patience_s)

    async def receive(self, patience_s: float) -> tuple[memoryview, bytes]:
        response = await self._reader.receive(patience_s)
        if self._witness is None:
            return response, b""
        self.waits_for = self._witness.address
        return response, self._whole(await self._witness.receive(patience_s))

    async def discard_responses(self, patience_s: float) -> None:
        """Read the responses that an interrupted lookup has left behind."""
        for link in (self._reader, self._witness):
            if link is not None and link.owes:
                await link.receive(patience_s)

    def _whole(self, probed: memoryview) -> bytes:
        if len(probed) != self._probed_bytes:
            raise lanes.LaneBroken(f"the response to a probe has {len(probed)} bytes")
        self.waits_for = self._reader.address  # All further checks concern the rows.
        return probed.tobytes()

    def close(self) -> None:
        self._reader.close()
        if self._witness is not None:
            self._witness.close()


async def open_link(
    address: str,
    call: Call,
    model: pb.PreparedModel,
    connect: Callable[[lanes.LaneOffer], Awaitable[lanes.Lane | None]] | None = None,
) -> Link | None:
    """Prepare a new `PrepareLookups` call. `connect` opens a lane. Return None if the server provides no link."""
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
