"""Threads that send and receive the frames of a bulk connection between nodes, so that the event loop never copies
blocks.

Owns one thread for each connection: `FrameSender` writes payloads without copying them, `FrameReader` receives each
frame into new memory, checks it and passes it to the loop. Invariants: the interpreter lock is released while whole
blocks are copied; at most AHEAD frames are between a thread and the loop; the thread closes the connection when it is
done with it. Must not know: what messages mean, who the peer is.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import socket
import struct
import threading
from collections import Counter
from collections.abc import Callable, Sequence

import numpy as np

from paramserver.consensus.descriptors import RESERVE
from paramserver.consensus.transport.codec import decode, verified
from paramserver.consensus.transport.interface import Envelope, Post
from paramserver.consensus.transport.sockets import wire

AHEAD = 3
QUEUED = 2
"""Frames that wait while one is sent."""
PIECES_MAX = 64


class FrameSender:
    """`room` is called on the loop after `full` said yes, `broken` once when nothing more can be sent."""

    def __init__(self, connection: socket.socket, *, room: Callable[[], None], broken: Callable[[], None]) -> None:
        connection.setblocking(True)
        self._connection = connection
        self._post = asyncio.get_running_loop().call_soon_threadsafe
        self._room = room
        self._asked = False
        """Whether the loop waits for room: otherwise it is left alone."""
        self._broken = broken
        self._frames: queue.SimpleQueue[list[memoryview] | None] = queue.SimpleQueue()
        threading.Thread(target=self._run, name="bulk sender", daemon=True).start()

    def send(self, parts: list[memoryview]) -> None:
        self._frames.put(parts)

    def full(self) -> bool:
        """Whether QUEUED frames wait to be sent. `room` is called once there are fewer."""
        self._asked = True  # first, so that the thread, which looks after it took a frame, misses no question
        self._asked = self._frames.qsize() >= QUEUED
        return self._asked

    def close(self) -> None:
        _shut(self._connection)
        self._frames.put(None)

    def _run(self) -> None:
        try:
            while (parts := self._frames.get()) is not None:
                if self._asked:
                    self._asked = False
                    _tell(self._post, self._room)
                _send(self._connection, parts)
                del parts
        except OSError:
            _tell(self._post, self._broken)
            # The loop watches this descriptor until it calls `close`. If it were closed before, its number could
            # already belong to another connection.
            while self._frames.get() is not None:
                pass
        self._connection.close()
        RESERVE.refill()


ALIGNMENT = 16
"""Memory is given out at multiples of this. Sums and updates take half as long again over numbers that are not."""


class FrameReader:
    """`received(envelopes, dropped)` is called on the loop for each frame, with the messages whose payloads are intact,
    and the number of the others; `ended(error)` is called there once. `heard` is called on the thread whenever bytes
    came."""

    def __init__(
        self,
        connection: socket.socket,
        name: str,
        *,
        incarnation: int,
        bytes_max: int,
        look_ms: int,
        heard: Callable[[], None],
        received: Callable[[Sequence[Envelope], Counter[str]], None],
        ended: Callable[[Exception], None],
        post: Post | None = None,
    ) -> None:
        connection.setblocking(True)
        # With this limit a call returns what has come of a block, so that a slow link does not count as silent.
        limit = struct.pack("@ll", look_ms // 1000, look_ms % 1000 * 1000)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
        self._connection = connection
        self._post = post or asyncio.get_running_loop().call_soon_threadsafe
        self._incarnation = incarnation
        self._bytes_max = bytes_max
        self._heard = heard
        self._received = received
        self._ended = ended
        self._ahead = threading.Semaphore(AHEAD)
        self._closed = False
        self.name = name
        threading.Thread(target=self._run, name=name, daemon=True).start()

    def close(self) -> None:
        self._closed = True
        _shut(self._connection)
        self._ahead.release()

    def _run(self) -> None:
        try:
            while not self._closed:
                self._frame()
        except Exception as error:
            _tell(self._post, lambda error=error: self._ended(error))  # type: ignore[misc]
        finally:
            self._connection.close()
            RESERVE.refill()

    def _frame(self) -> None:
        prefix = wire.decode_prefix(bytes(self._exactly(wire.PREFIX_BYTES)), bytes_max=self._bytes_max)
        if prefix.kind != wire.FRAME:
            return
        body = self._exactly(prefix.header_bytes + prefix.payload_bytes, aligned=prefix.header_bytes)
        header = bytes(body[: prefix.header_bytes])
        prefix.check(header)
        envelopes = decode(header, body[prefix.header_bytes :], self._incarnation)
        dropped: Counter[str] = Counter()
        sound = next(step for step in verified(envelopes, dropped) if step is not None)
        del body, envelopes
        self._ahead.acquire()
        _tell(self._post, lambda: self._deliver(sound, dropped))

    def _deliver(self, envelopes: Sequence[Envelope], dropped: Counter[str]) -> None:
        self._ahead.release()
        if not self._closed:
            self._received(envelopes, dropped)

    def _exactly(self, length: int, *, aligned: int = 0) -> memoryview:
        """The next bytes. The one at `aligned` lies where numbers are read fastest. Raises `ConnectionError` at the end
        of the connection."""
        skipped = -aligned % ALIGNMENT
        data = np.empty(skipped + length, np.uint8).data[skipped:]  # Unlike a bytearray it is not filled with zeros.
        at = 0
        while at < length:
            try:
                count = self._connection.recv_into(data[at:], 0, socket.MSG_WAITALL)
            except BlockingIOError:
                continue
            if not count:
                raise ConnectionError("the peer closed it")
            at += count
            self._heard()
        return data.toreadonly()


def _send(connection: socket.socket, parts: list[memoryview]) -> None:
    at = 0
    while at < len(parts):
        sent = connection.sendmsg(parts[at : at + PIECES_MAX])
        while at < len(parts) and sent >= len(parts[at]):
            sent -= len(parts[at])
            at += 1
        if sent:
            parts[at] = parts[at][sent:]


def _shut(connection: socket.socket) -> None:
    """End a call in which the connection's thread waits. The thread closes the descriptor."""
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def _tell(post: Post, letter: Callable[[], None]) -> None:
    with contextlib.suppress(RuntimeError):  # The loop has ended.
        post(letter)
