"""Sends and receives the frames of lookups on a data connection (lane), on any thread or on the event loop.

The work is written once, as generators that never block. They yield the socket event that they need, and
`run_blocking` or `run_on_loop` waits for it. `paramserver.net.lanes` describes the protocol.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Generator
from typing import NamedTuple, TypeAlias, TypeVar

from paramserver.net import lanes

BUFFER_BYTES = 32 << 10
"""A response up to this size takes one system call."""

T = TypeVar("T")


class Wait(NamedTuple):
    lane: LookupLane
    writes: bool


Steps: TypeAlias = Generator[Wait, None, T]


class Silent(Exception):
    """The server at `address` made no progress in time."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self.address = address


class LookupLane:
    """The client's end of a lane for lookups. Only one caller at a time may use it. Failures raise `OSError`."""

    def __init__(self, address: str, lane: lanes.Lane) -> None:
        self.address = address
        self.socket = lane.connection
        self.socket.setblocking(False)
        self._buffer = memoryview(bytearray(BUFFER_BYTES))
        self._unread = self._buffer[:0]

    def send(self, payload: bytes) -> Steps[None]:
        parts = lanes.framed(b"", payload)
        while parts:
            try:
                lanes.advance(parts, self.socket.sendmsg(parts))
            except BlockingIOError:
                yield Wait(self, writes=True)

    def receive(self) -> Steps[tuple[bytes, memoryview]]:
        """Return the next frame's header and payload."""
        yield from self._fill(memoryview(prefix := bytearray(lanes.PREFIX_BYTES)))
        header, payload = lanes.buffers_for(prefix)
        yield from self._fill(header)
        yield from self._fill(payload)
        return bytes(header), payload

    def _fill(self, into: memoryview) -> Steps[None]:
        while len(self._unread) < len(into):
            into[: len(self._unread)] = self._unread
            into, self._unread = into[len(self._unread) :], self._buffer[:0]
            if len(into) >= BUFFER_BYTES:
                into = into[(yield from self._receive_some(into)) :]
            else:
                self._unread = self._buffer[: (yield from self._receive_some(self._buffer))]
        if into:
            into[:], self._unread = self._unread[: len(into)], self._unread[len(into) :]

    def _receive_some(self, into: memoryview) -> Steps[int]:
        while True:
            if not getattr(self.socket, "pending", int)():  # TLS may have buffered bytes that a poll cannot see.
                yield Wait(self, writes=False)
            try:
                count = self.socket.recv_into(into)
            except BlockingIOError:
                continue
            if not count:
                raise lanes.LaneBroken("the server rejected the lookup")
            return count


def run_blocking(steps: Steps[None], silence_s: float) -> None:
    """Run the steps on this thread. Raise `Silent` if one of them waits for longer than `silence_s`."""
    for lane, writes in steps:
        poll = select.poll()
        poll.register(lane.socket.fileno(), select.POLLOUT if writes else select.POLLIN)
        if not poll.poll(1000 * silence_s):
            raise Silent(lane.address)


async def run_on_loop(steps: Steps[None], silence_s: float) -> None:
    """Like `run_blocking`, but wait on the running event loop."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    for lane, writes in steps:
        ready.clear()
        (loop.add_writer if writes else loop.add_reader)(descriptor := lane.socket.fileno(), ready.set)
        try:
            async with asyncio.timeout(silence_s):
                await ready.wait()
        except TimeoutError:
            raise Silent(lane.address) from None
        finally:
            (loop.remove_writer if writes else loop.remove_reader)(descriptor)
