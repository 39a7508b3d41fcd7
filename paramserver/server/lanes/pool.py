"""The threads that send and receive on a server's data connections (lanes).

The first DEDICATED_MAX lanes each get two blocking threads (`paramserver.net.lane_threads`), which is fastest. All
other lanes share POLLERS threads that use non-blocking sockets. The number of threads is therefore limited however many
workers connect, and a stalled client does not delay the others. Small frames cost less than the hand-over between two
threads, so the server's event loop serves lanes for small asynchronous pushes itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import cycle
from typing import Protocol

from paramserver.consensus.runtime.threads.mailbox import Mailbox
from paramserver.net import lanes
from paramserver.net.lane_threads import LaneCallbacks, LaneThreads, notify

DEDICATED_MAX = 32
POLLERS = 4
AHEAD = 2
"""How many received frames may wait for the server on a lane with dedicated threads. Reading ahead lets receiving
overlap with processing. On a shared lane only one frame may wait, because there may be thousands of shared lanes.
"""
BATCH_BYTES = 4 << 20
"""Smaller frames may wait up to this total, so that a busy event loop admits them together."""
SMALL_BYTES = 256 << 10
"""The largest frame of a push stream that the server's event loop should receive or send itself."""
FRAMES_PER_SEND = 64


class LaneTransport(Protocol):
    """Sends and receives the frames of one lane. No method blocks."""

    def start(self) -> None: ...

    def send(self, header: bytes, payload: memoryview | bytes) -> None:
        """Queue a frame. The payload must not change until the `sent` callback is called for it."""

    def taken(self) -> None:
        """Allow the delivery of one more received frame."""

    def close(self) -> None:
        """Close the lane. Queued frames may be lost."""


class LaneThreadPool:
    """Assigns threads to the lanes of one server. Use it only on the server's event loop."""

    def __init__(self, dedicated_max: int = DEDICATED_MAX) -> None:
        self._dedicated_max = dedicated_max
        self._dedicated = 0
        self._pollers: list[_Poller] = []
        self._turns = cycle(range(POLLERS))

    def carrier(self, lane: lanes.Lane, callbacks: LaneCallbacks) -> LaneTransport:
        if self._dedicated < self._dedicated_max:
            self._dedicated += 1
            return LaneThreads(lane, callbacks, ahead=AHEAD, batch_bytes=BATCH_BYTES, closed=self._freed)
        if (turn := next(self._turns)) == len(self._pollers):
            self._pollers.append(_Poller())
        return _Shared(lane, callbacks, self._pollers[turn].loop, self._pollers[turn].post)

    def while_small(self, lane: lanes.Lane, callbacks: LaneCallbacks) -> LaneTransport:
        """Serve a lane on the running event loop, and move it to threads after its first large frame."""
        return WhileSmall(lane, callbacks, self.carrier)

    def _freed(self) -> None:
        self._dedicated -= 1

    def close(self) -> None:
        """Stop the shared threads."""
        for poller in self._pollers:
            poller.post(poller.loop.stop)


def on_this_loop(lane: lanes.Lane, callbacks: LaneCallbacks) -> _OnThisLoop:
    """Serve a lane on the running event loop. For small frames, this is faster than waking two threads."""
    loop = asyncio.get_running_loop()
    return _OnThisLoop(lane, callbacks, loop, partial(notify, loop.call_soon))


class WhileSmall:
    """A lane that the running event loop serves until its first large frame."""

    def __init__(
        self, lane: lanes.Lane, callbacks: LaneCallbacks, threads: Callable[[lanes.Lane, LaneCallbacks], LaneTransport]
    ) -> None:
        self._large = large = threading.Event()

        def received(header: bytes, payload: memoryview) -> None:
            if len(payload) > SMALL_BYTES:
                large.set()
            callbacks.received(header, payload)

        self._on_loop = on_this_loop(lane, replace(callbacks, received=received))
        self._carrier: LaneTransport = self._on_loop
        self._on_threads: Callable[[], LaneTransport] | None = partial(threads, lane, callbacks)

    @property
    def is_on_loop(self) -> bool:
        return self._carrier is self._on_loop

    def send_at_once(self, header: bytes) -> bool:
        """Send a frame without a payload, and without the `sent` callback. Return False if it must use `send`."""
        return self._carrier is self._on_loop and self._on_loop.send_at_once(header)

    def start(self) -> None:
        self._carrier.start()

    def send(self, header: bytes, payload: memoryview | bytes) -> None:
        self._carrier.send(header, payload)

    def taken(self) -> None:
        if self._on_threads is not None and self._large.is_set() and self._on_loop.detach():
            self._carrier, self._on_threads = self._on_threads(), None
            self._carrier.start()
        else:
            self._carrier.taken()

    def close(self) -> None:
        self._on_threads = None
        self._carrier.close()


class _Poller:
    """A thread with its own event loop, which serves many shared lanes."""

    def __init__(self) -> None:
        self.loop = asyncio.SelectorEventLoop()
        self._mailbox = Mailbox(self.loop.call_soon_threadsafe)
        threading.Thread(target=self._run, name="lane poller", daemon=True).start()

    def post(self, call: Callable[[], None]) -> None:
        notify(self._mailbox.post, call)

    def _run(self) -> None:
        with contextlib.closing(self.loop):
            self.loop.run_forever()


class _Stall:
    """Calls `stalled` if one direction of a lane makes no progress for `limit_s`. A limit of 0 disables it."""

    def __init__(self, loop: asyncio.AbstractEventLoop, limit_s: float, stalled: Callable[[], None]) -> None:
        self._loop = loop
        self._limit_s = limit_s
        self._stalled = stalled
        self._timer: asyncio.TimerHandle | None = None

    def waiting(self) -> None:
        if self._timer is None and self._limit_s:
            self._timer = self._loop.call_later(self._limit_s, self._stalled)

    def clear(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _Shared:
    """A lane that `loop` polls. `post` schedules a call on that loop, where all private methods run."""

    def __init__(
        self,
        lane: lanes.Lane,
        callbacks: LaneCallbacks,
        loop: asyncio.AbstractEventLoop,
        post: Callable[[Callable[[], None]], None],
    ) -> None:
        self._lane = lane
        self._socket = lane.connection
        self._descriptor = self._socket.fileno()
        self._callbacks = callbacks
        self._loop = loop
        self._post = post
        self._buffers = self._frames()
        self._into = next(self._buffers)
        """The buffer that receives the next bytes."""
        self._within_frame = self._full = False
        self._reading = self._writing = False
        """Whether the poller is watching the socket for reading, and for writing."""
        self._told = self._write_ended = False
        self._unsent: deque[list[memoryview]] = deque()
        self._read_stall = _Stall(self._loop, lane.stall_ms / 1000, lambda: self._end(lanes.LaneBroken(lanes.STALLED)))
        self._write_stall = _Stall(self._loop, lane.stall_ms / 1000, lambda: self._write_failed(BlockingIOError()))

    def start(self) -> None:
        self._socket.setblocking(False)
        self._post(self._resume)

    def send(self, header: bytes, payload: memoryview | bytes) -> None:
        self._unsent.append(lanes.framed(header, payload))
        self._post(self._flush)

    def taken(self) -> None:
        self._post(self._resume)

    def close(self) -> None:
        self._lane.end()
        self._post(self._close)

    def detach(self) -> bool:
        """Leave the open lane to another carrier, and return True, unless a frame is unsent or the lane has ended.

        Call this on `loop`, instead of `taken`.
        """
        if self._unsent or self._told:
            return False
        self._told = True
        self._stop_reading()
        self._socket.setblocking(True)
        self._forget()
        return True

    # --- Receiving

    def _frames(self) -> Iterator[memoryview]:
        """Yield the buffers to fill, and deliver each frame when all its buffers are full."""
        prefix = bytearray(lanes.PREFIX_BYTES)
        while True:
            yield memoryview(prefix)
            header, payload = lanes.buffers_for(prefix)
            yield from filter(len, (header, payload))
            self._within_frame, self._full = False, True
            self._callbacks.received(bytes(header), payload.toreadonly())
            del payload

    def _resume(self) -> None:
        self._full = False
        if self._told:
            return
        if not self._reading:
            self._reading = True
            self._loop.add_reader(self._descriptor, self._readable)
        if getattr(self._socket, "pending", int)():  # TLS may have buffered bytes that the selector cannot see.
            self._readable()

    def _readable(self) -> None:
        # The server has not taken the last frame yet, so reading must pause. The poller could stop watching the socket
        # after every frame, but it waits until more data has actually arrived. The server usually takes the frame
        # before then, which saves the two system calls that unregister and register the socket.
        if self._full:
            self._stop_reading()
            return
        try:
            while not self._full:
                if not (count := self._receive()):
                    self._end(lanes.LaneBroken(lanes.CUT_SHORT) if self._within_frame else None)
                    return
                self._within_frame = True
                self._read_stall.clear()
                self._into = self._into[count:] if count < len(self._into) else next(self._buffers)
        except BlockingIOError:
            if self._within_frame:
                self._read_stall.waiting()
        except Exception as error:
            self._end(error)

    def _receive(self) -> int:
        """Fill a part of the next buffer, and return the number of bytes."""
        return self._socket.recv_into(self._into, 0, socket.MSG_WAITALL)

    def _stop_reading(self) -> None:
        if self._reading:
            self._reading = False
            self._loop.remove_reader(self._descriptor)

    # --- Sending

    def _flush(self) -> None:
        if self._write_ended:
            self._unsent.clear()
        elif self._unsent and not self._writing:
            self._writable()

    def _writable(self) -> None:
        """Send the queued frames together, so that the client wakes once for all of them."""
        try:
            while frames := tuple(self._unsent)[:FRAMES_PER_SEND]:  # Another thread may append to the queue.
                sent = self._socket.sendmsg([part for parts in frames for part in parts])
                self._write_stall.clear()
                for parts in frames:
                    if sent < (size := sum(map(len, parts))):
                        lanes.advance(parts, sent)
                        break
                    sent -= size
                    self._unsent.popleft()
                    self._callbacks.sent()
        except BlockingIOError:
            self._write_stall.waiting()
            if not self._writing:
                self._writing = True
                self._loop.add_writer(self._descriptor, self._writable)
        except Exception as error:
            self._write_failed(error)
        else:
            self._stop_writing()

    def _stop_writing(self) -> None:
        self._write_stall.clear()
        if self._writing:
            self._writing = False
            self._loop.remove_writer(self._descriptor)

    # --- Closing

    def _write_failed(self, error: Exception | None) -> None:
        self._write_ended = True
        self._unsent.clear()
        self._stop_writing()
        self._end(error)
        self._lane.end()

    def _end(self, problem: Exception | None) -> None:
        """Stop receiving and call `ended` once. Replies can still be sent."""
        self._stop_reading()
        self._read_stall.clear()
        if not self._told:
            self._told = True
            self._callbacks.ended(problem)

    def _close(self) -> None:
        self._write_failed(None)
        self._lane.close()
        self._forget()

    def _forget(self) -> None:
        """Free a partial frame and break the reference cycles, because a server rarely collects garbage."""
        self._buffers, self._into = iter(()), memoryview(b"")
        self._callbacks = LaneCallbacks(received=lambda *_: None, ended=lambda _: None)
        self._read_stall = self._write_stall = _Stall(self._loop, 0, lambda: None)


class _OnThisLoop(_Shared):
    """A lane that the server's own loop polls. It reads ahead, so that small frames need only one system call."""

    _unread = memoryview(b"")

    def taken(self) -> None:
        self._resume()

    def send_at_once(self, header: bytes) -> bool:
        if self._unsent or self._write_ended:
            return False
        (data,) = parts = lanes.framed(header, b"")
        try:
            if self._socket.sendmsg(parts) < len(data):
                raise BlockingIOError  # Earlier responses fill the socket's buffer, so the client has stopped reading.
        except OSError as error:
            self._write_failed(error)
        return True

    def detach(self) -> bool:
        return not self._unread and super().detach()

    def _resume(self) -> None:
        super()._resume()
        if self._unread and not self._full and not self._told:
            self._readable()

    def _readable(self) -> None:
        if not self._full and not self._within_frame and self._deliver_small():
            return
        super()._readable()

    def _deliver_small(self) -> bool:
        """Deliver the next frame without a copy if all of it has arrived. Return False to continue as usual."""
        try:
            self._unread = self._unread or lanes.read_ahead(self._socket)
            if (found := lanes.first_frame(self._unread)) is None:
                return False
            header, payload, rest = found
            self._unread, self._full = rest or _OnThisLoop._unread, True
            self._callbacks.received(header, payload)
        except BlockingIOError:
            pass
        except Exception as error:
            self._end(error)
        return True

    def _receive(self) -> int:
        if not (count := min(len(self._into), len(self._unread))):
            return super()._receive()
        self._into[:count], self._unread = self._unread[:count], self._unread[count:]
        return count
