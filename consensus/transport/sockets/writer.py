"""Write frames to a socket in order, without blocking the event loop and without copying their payloads.

The loop passes a frame of moderate size to the kernel with one system call. A thread writes larger frames, and whatever
the kernel does not take at once. The thread starts when it is first needed, and then closes the socket when it exits.
"""

from __future__ import annotations

import asyncio
import queue
import socket
import threading
from collections.abc import Callable

from paramserver.consensus.descriptors import RESERVE
from paramserver.consensus.transport.sockets.threads import DONT_WAIT, LOOP_BYTES_MAX, notify, shut_down

QUEUED = 2
"""The number of frames that may wait while the thread sends another frame."""
PIECES_MAX = 64
"""The maximum number of buffers per system call."""


class SocketWriter:
    """The sending side of one connection. Its methods and both callbacks run on the event loop.

    If `send` has returned False, `room` is called once the queue has space again. `broken` is called once when sending
    fails.
    """

    def __init__(self, connection: socket.socket, *, room: Callable[[], None], broken: Callable[[], None]) -> None:
        connection.setblocking(True)
        self._connection = connection
        self._post = asyncio.get_running_loop().call_soon_threadsafe
        self._room = room
        self._asked = False
        """Whether the event loop is waiting for room. The thread wakes the loop only in that case."""
        self._broken = broken
        self._frames: queue.SimpleQueue[list[memoryview] | None] = queue.SimpleQueue()
        self._queued = self._sent = 0
        """The number of frames that the loop has queued, and the number that the thread has sent."""

    def send(self, parts: list[memoryview]) -> bool:
        """Send the buffers of a frame, and return whether there is room for another frame."""
        if self._queued == self._sent and (size := sum(map(len, parts))) <= LOOP_BYTES_MAX:
            try:
                sent = self._connection.sendmsg(parts[:PIECES_MAX], (), DONT_WAIT)
            except OSError:
                sent = 0  # The thread waits for room, or gets the same error.
            if sent == size:
                return True
            parts = _after(parts, sent)
        if not self._queued:
            threading.Thread(target=self._run, name="frame writer", daemon=True).start()
        self._queued += 1
        self._frames.put(parts)
        # Set the flag before checking the size. If the thread takes a frame right after the check, it then sees the
        # flag and wakes the event loop.
        self._asked = True
        if self._frames.qsize() >= QUEUED:
            return False
        self._asked = False
        return True

    def close(self) -> None:
        """Close the connection. Queued frames are lost."""
        shut_down(self._connection)
        if self._queued:
            self._frames.put(None)
        else:
            self._close_socket()

    def _run(self) -> None:
        try:
            while (parts := self._frames.get()) is not None:
                if self._asked:
                    self._asked = False
                    notify(self._post, self._room)
                while parts:
                    parts = _after(parts, self._connection.sendmsg(parts[:PIECES_MAX]))
                self._sent += 1
        except OSError:
            notify(self._post, self._broken)
            # The loop watches this descriptor until it calls `close`. Wait for that call. If the descriptor were closed
            # earlier, another connection could reuse its number.
            while self._frames.get() is not None:
                pass
        self._close_socket()

    def _close_socket(self) -> None:
        self._connection.close()
        RESERVE.refill()


def _after(parts: list[memoryview], sent: int) -> list[memoryview]:
    """Return the buffers without their first `sent` bytes."""
    for at, part in enumerate(parts):
        if sent < len(part):
            return [part[sent:], *parts[at + 1 :]]
        sent -= len(part)
    return []
