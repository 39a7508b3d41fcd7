"""Receive the frames (batches of messages) of one connection, check them and deliver their messages in order.

The event loop reads a connection as long as its frames are of moderate size and arrive quickly. At a large or slow
frame on a bulk connection, a thread takes over until `SMALL_FRAMES` frames in a row were not large. Both use the same
parser, but never at the same time. The thread releases the GIL while the kernel copies data.

Invariants:

* A frame's length is checked before its memory is allocated.
* Each frame with payloads has its own memory, which is never modified after delivery (R6 immutable-buffers).
* The messages before a malformed frame are delivered, and none after it.
"""

from __future__ import annotations

import asyncio
import queue
import socket
import struct
import threading
from collections.abc import Callable, Sequence
from functools import partial

from paramserver.consensus.buffers import payload_buffer
from paramserver.consensus.descriptors import RESERVE
from paramserver.consensus.transport.codec import decode, verified
from paramserver.consensus.transport.interface import Channel, Envelope, Post
from paramserver.consensus.transport.options import TransportOptions
from paramserver.consensus.transport.sockets import wire
from paramserver.consensus.transport.sockets.threads import DONT_WAIT, LOOP_BYTES_MAX, WAIT_ALL, notify, shut_down

AHEAD = 3
"""The number of deliveries that may wait between the thread and the event loop."""
SMALL_FRAMES = 16
"""The number of small frames after which the thread returns the connection. Large frames usually come with a few."""
LOOP_READS_MAX = 4
"""A frame is slow if it is incomplete after this many reads. On a slow link, each packet would wake the loop."""
READ_BYTES = 16 << 10
"""The size of the read at the start of a frame. It usually covers several small frames, and is one TLS record."""
_NOTHING = memoryview(b"")


class FrameParser:
    """Turns the bytes of a connection into messages. Its methods raise `OSError` or `BadFrame`."""

    def __init__(self, connection: socket.socket, *, incarnation: int, bytes_max: int) -> None:
        self._connection = connection
        self._incarnation = incarnation
        self._bytes_max = bytes_max
        self._ahead = memoryview(bytearray(READ_BYTES))
        self._held = 0
        """The number of bytes at the start of `_ahead` that are an incomplete prefix."""
        self._payload_at = 0
        self.frame = self.missing = _NOTHING
        """The memory of the frame that has begun, if any, and the part of it that has not arrived."""
        self.envelopes: list[Envelope] = []
        self.corrupt = 0
        """The number of messages that were dropped because a payload did not match its CRC."""
        self.small_frames = 0
        """The number of frames since the last large one."""

    def receive_start(self, flags: int) -> None:
        """Receive the start of the next frame, and any further frames that fit into the same read."""
        count = self._connection.recv_into(self._ahead[self._held :], 0, flags)
        if not count:
            raise ConnectionError("the peer closed it")
        data = self._ahead[: self._held + count]
        while len(data) >= wire.PREFIX_BYTES:
            payload_at, size = wire.decode_prefix(data, bytes_max=self._bytes_max)
            arrived, data = data[:size], data[size:]
            if len(arrived) == size == payload_at:
                self._decode(arrived, payload_at)
                continue
            frame = payload_buffer(size - payload_at, payload_at)
            frame[: len(arrived)] = arrived
            if len(arrived) == size:
                self._decode(frame, payload_at)
            else:
                self.frame, self.missing, self._payload_at = frame, frame[len(arrived) :], payload_at
        self._held = len(data)
        self._ahead[: len(data)] = data

    def receive_rest(self, flags: int) -> None:
        """Receive more of the frame that has begun."""
        count = self._connection.recv_into(self.missing, 0, flags)
        if not count:
            raise ConnectionError("the peer closed it")
        self.missing = self.missing[count:]
        if not self.missing:
            frame, self.frame, self.missing = self.frame, _NOTHING, _NOTHING
            self._decode(frame, self._payload_at)

    def _decode(self, frame: memoryview, payload_at: int) -> None:
        header = wire.header_of(frame, payload_at)
        if header:  # A keepalive has no header.
            envelopes = decode(header, frame[payload_at:].toreadonly(), self._incarnation)
            intact = verified(envelopes)
            self.envelopes += intact
            self.corrupt += len(envelopes) - len(intact)
            self.small_frames = self.small_frames + 1 if len(frame) <= LOOP_BYTES_MAX else 0


class FrameReader:
    """Reads a connection whose hello was accepted, and closes it at `close`.

    The event loop calls `received(envelopes, corrupt)` with the intact messages and the number of corrupt ones. It
    calls `ended(error)` when reading fails, and the owner must then call `close`. `post` reaches the loop from the
    thread.
    """

    def __init__(
        self,
        connection: socket.socket,
        hello: wire.PeerHello,
        options: TransportOptions,
        *,
        received: Callable[[Sequence[Envelope], int], None],
        ended: Callable[[Exception], None],
        post: Post | None = None,
    ) -> None:
        connection.setblocking(True)
        # Without a timeout, the thread's read blocks until all requested bytes have arrived, so a slow link could be
        # mistaken for a silent one. The timeout makes the read return partial data.
        seconds, ms = divmod(options.keepalive_timeout_ms, 1000)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", seconds, 1000 * ms))
        self._connection = connection
        self._parser = FrameParser(
            connection, incarnation=hello.origin.incarnation, bytes_max=options.message_bytes_max
        )
        self._pending: Callable[[], int] = getattr(connection, "pending", int)
        """Returns the number of bytes that a TLS socket has buffered. These bytes do not wake the event loop."""
        self._loop = asyncio.get_running_loop()
        self._post = post or self._loop.call_soon_threadsafe
        self._received = received
        self._ended = ended
        self._has_thread = hello.channel is Channel.BULK
        self._turns: queue.SimpleQueue[bool] = queue.SimpleQueue()
        """True passes the connection to the thread, and False ends the thread."""
        self._room: queue.SimpleQueue[None] = queue.SimpleQueue()
        """One item per delivery that the thread may post. Unlike a semaphore, a queue runs no Python code."""
        for _ in range(AHEAD):
            self._room.put(None)
        self._watching = self._closed = False
        self._reads = 0
        """The number of times that the loop has read the rest of the current frame."""
        self.quiet_checks = 0
        """The owner counts its keepalive checks here. Any bytes that arrive reset the count."""
        self.hello = hello
        if self._has_thread:
            threading.Thread(target=self._run, name=f"bulk {hello.origin.node} to {hello.to_node}", daemon=True).start()
        self._watch()

    def close(self) -> None:
        self._closed = True
        self._unwatch()
        if self._has_thread:
            shut_down(self._connection)
            self._turns.put(False)
            self._room.put(None)
        else:
            self._close_socket()

    def _close_socket(self) -> None:
        self._connection.close()
        RESERVE.refill()

    # --- on the event loop ------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        if not self._closed:
            self._watching = True
            self._loop.add_reader(self._connection.fileno(), self._readable)
            self._loop.call_soon(self._readable)  # A TLS socket may already hold bytes.

    def _unwatch(self) -> None:
        if self._watching:
            self._watching = False
            self._loop.remove_reader(self._connection.fileno())

    def _readable(self) -> None:
        if not self._watching:
            return
        parser, problem = self._parser, None
        try:
            self._receive()
        except BlockingIOError:
            pass
        except Exception as error:
            problem = error
            self._unwatch()
        envelopes, corrupt, parser.envelopes, parser.corrupt = parser.envelopes, parser.corrupt, [], 0
        needs_thread = len(parser.frame) > LOOP_BYTES_MAX or (parser.missing and self._reads >= LOOP_READS_MAX)
        if self._watching and self._has_thread and needs_thread:
            self._unwatch()
            parser.small_frames = 0
            self._turns.put(True)
        elif self._watching and self._pending():
            self._loop.call_soon(self._readable)
        if envelopes or corrupt:
            self._received(envelopes, corrupt)
        if problem is not None:
            self._ended(problem)

    def _receive(self) -> None:
        parser = self._parser
        if not parser.missing:
            parser.receive_start(DONT_WAIT)
            self.quiet_checks = self._reads = 0
            if not 0 < len(parser.frame) <= LOOP_BYTES_MAX:
                return
        parser.receive_rest(DONT_WAIT)
        self.quiet_checks = 0
        self._reads += 1

    def _deliver(self, envelopes: Sequence[Envelope], corrupt: int) -> None:
        self._room.put(None)
        if not self._closed:
            self._received(envelopes, corrupt)

    # --- on the thread ----------------------------------------------------------------------------------------------

    def _run(self) -> None:
        parser = self._parser
        try:
            while self._turns.get():
                while not self._closed and (parser.missing or parser.small_frames < SMALL_FRAMES):
                    self._receive_blocking()
                notify(self._post, self._watch)
        except Exception as error:
            notify(self._post, partial(self._ended, error))
        finally:
            self._close_socket()

    def _receive_blocking(self) -> None:
        parser = self._parser
        try:
            if parser.missing:
                parser.receive_rest(WAIT_ALL)
            else:
                parser.receive_start(0)
            self.quiet_checks = 0
        except BlockingIOError:
            pass
        finally:
            if parser.envelopes or parser.corrupt:
                self._room.get()
                notify(self._post, partial(self._deliver, parser.envelopes, parser.corrupt))
                parser.envelopes, parser.corrupt = [], 0
