"""The threads that send and receive on a server's data connections (lanes).

The first DEDICATED_MAX lanes each get two blocking threads (`paramserver.net.lane_threads`), which is fastest. All
other lanes share POLLERS threads that use non-blocking sockets. The number of threads is therefore limited however many
workers connect, and a stalled client does not delay the others. Small frames cost less than a change of threads, so the
server's event loop can also poll a lane itself. All of them drive the same receiver (`receiver.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import operator
import threading
from collections import deque
from collections.abc import Callable, Iterator
from itertools import cycle
from typing import Protocol, TypeAlias

from paramserver.consensus.runtime.threads.mailbox import Mailbox
from paramserver.net import lanes
from paramserver.net.lane_threads import LaneCallbacks, LaneThreads, notify
from paramserver.server.lanes.receiver import Pause, Received

DEDICATED_MAX = 32
POLLERS = 4
AHEAD = 2
"""How many received frames may wait for the server on a lane with dedicated threads. Reading ahead lets receiving
overlap with processing. On a shared lane only one frame may wait, because there may be thousands of shared lanes.
"""
FRAMES_PER_TURN = 16
"""After this many frames of one lane, an event loop turns to its other work."""

Frames: TypeAlias = Iterator[Received | Pause]


class LaneTransport(Protocol):
    """Sends and receives the frames of one lane. No method blocks."""

    def start(self) -> None: ...

    def send(self, header: bytes, *payloads: memoryview | bytes) -> None:
        """Queue a frame. The payloads must not change until the `sent` callback is called for it."""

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

    def carrier(self, lane: lanes.Lane, frames: Frames, callbacks: LaneCallbacks) -> LaneTransport:
        if self._dedicated < self._dedicated_max:
            self._dedicated += 1
            return LaneThreads(lane, callbacks, frames=_blocking(frames), ahead=AHEAD, closed=self._freed)
        if (turn := next(self._turns)) == len(self._pollers):
            self._pollers.append(_Poller())
        return PolledLane(lane, frames, callbacks, self._pollers[turn].loop, self._pollers[turn].post)

    def _freed(self) -> None:
        self._dedicated -= 1

    def close(self) -> None:
        """Stop the shared threads."""
        for poller in self._pollers:
            poller.post(poller.loop.stop)


def _blocking(frames: Frames) -> Iterator[Received]:
    """Drive a receiver whose socket blocks. Such a socket pauses within a frame only after its timeout."""
    for frame in frames:
        if frame is Pause.WITHIN_FRAME:
            raise lanes.LaneBroken(lanes.STALLED)
        if frame is not Pause.BETWEEN_FRAMES:
            yield frame


def on_this_loop(lane: lanes.Lane, frames: Frames, callbacks: LaneCallbacks) -> PolledLane:
    """Serve a lane on the running event loop. The callbacks may run before `send` and `taken` return."""
    return PolledLane(lane, frames, callbacks, asyncio.get_running_loop(), operator.call)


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


class PolledLane:
    """A lane that `loop` polls. `post` makes a call on that loop, where all private methods run."""

    def __init__(
        self,
        lane: lanes.Lane,
        frames: Frames,
        callbacks: LaneCallbacks,
        loop: asyncio.AbstractEventLoop,
        post: Callable[[Callable[[], None]], object],
    ) -> None:
        self._lane = lane
        self._socket = lane.connection
        self._socket.setblocking(False)
        self._descriptor = self._socket.fileno()
        self._frames = frames
        self._callbacks = callbacks
        self._loop = loop
        self._post = post
        self._full = False
        """Whether the server has not taken the last frame yet."""
        self._reading = self._writing = False
        """Whether the poller is watching the socket for reading, and for writing."""
        self._is_receiving = self._told = self._write_ended = False
        self._unsent: deque[list[memoryview]] = deque()
        self._read_stall = _Stall(self._loop, lane.stall_ms / 1000, lambda: self._end(lanes.LaneBroken(lanes.STALLED)))
        self._write_stall = _Stall(self._loop, lane.stall_ms / 1000, lambda: self._write_failed(BlockingIOError()))

    def start(self) -> None:
        self._post(self._resume)

    def send(self, header: bytes, *payloads: memoryview | bytes) -> None:
        self._unsent.append(lanes.framed(header, *payloads))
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

    def _resume(self) -> None:
        self._full = False
        if self._told:
            return
        if not self._reading:
            self._reading = True
            self._loop.add_reader(self._descriptor, self._readable)
        if not self._is_receiving:
            self._readable()  # The receiver may have buffered bytes that the selector cannot see.

    def _readable(self) -> None:
        # The server has not taken the last frame yet, so reading must pause. The poller could stop watching the socket
        # after every frame, but it waits until more data has actually arrived. The server usually takes the frame
        # before then, which saves the two system calls that unregister and register the socket.
        if self._full or self._told:
            self._stop_reading()
            return
        self._read_stall.clear()
        self._is_receiving = True
        try:
            self._receive()
        except Exception as error:
            self._end(error)
        finally:
            self._is_receiving = False

    def _receive(self) -> None:
        for _ in range(FRAMES_PER_TURN):
            frame = next(self._frames, None)
            if frame is None:
                self._end(None)
            elif frame is Pause.WITHIN_FRAME:
                self._read_stall.waiting()
            elif frame is not Pause.BETWEEN_FRAMES:
                self._full = True
                self._callbacks.received(*frame)
                if not self._full and not self._told:
                    continue
            return
        self._loop.call_soon(self._readable)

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
        try:
            while self._unsent:
                parts = self._unsent[0]
                lanes.advance(parts, self._socket.sendmsg(parts))
                self._write_stall.clear()
                if not parts:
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
            if self._writing:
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
        self._frames = iter(())
        self._callbacks = LaneCallbacks(received=lambda *_: None, ended=lambda _: None)
        self._read_stall = self._write_stall = _Stall(self._loop, 0, lambda: None)
