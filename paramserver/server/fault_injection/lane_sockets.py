"""Injects faults into the server's end of lanes, the TCP connections that carry blocks (slices of a model) to and from
workers.

There are three faults, and each applies to one direction:

- `cut` closes the lane in the middle of a block.
- `dead` silently discards all bytes. TCP never delivers data after a gap, so removing this fault closes the lane.
- `trickle` transfers the bytes slowly and in small pieces.

A fault applies to the lanes that are open and have already carried a block, but not to lanes that open later. A lane
counts as "struck" only once the fault has affected its traffic.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import weakref
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import field
from typing import Any, TypeAlias, cast

from paramserver.consensus.core.dataclass import dataclass

Secure: TypeAlias = Callable[[socket.socket], Awaitable[socket.socket]]

CUT, DEAD, TRICKLE = "cut", "dead", "trickle"
TO_SERVER, TO_WORKER = "to_server", "to_worker"
BLOCK_BYTES_MIN = 1024
"""Buffers of at least this size are treated as blocks and not as headers. A lane uses a separate buffer for each block.
"""
PIECE_BYTES = 251
"""The size of each piece in a trickle. It is odd, so that pieces end in the middle of a multi-byte value."""
BYTES_PER_S_MAX = 1e11


@dataclass(slots=True)
class _Fault:
    how: str
    direction: str
    bytes_per_s: float
    struck: set[FaultySocket] = field(default_factory=set)
    healed: threading.Event = field(default_factory=threading.Event)


class LaneFaults:
    """Tracks the server's lanes and applies one fault at a time to them. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._sockets: weakref.WeakSet[FaultySocket] = weakref.WeakSet()
        self._fault: _Fault | None = None

    def around(self, secure: Secure | None) -> Secure:
        """Return a replacement for the listener's `secure` hook that also wraps each accepted socket."""

        async def accepted(connection: socket.socket) -> socket.socket:
            return self.wrap(connection if secure is None else await secure(connection))

        return accepted

    def wrap(self, connection: socket.socket) -> socket.socket:
        made = FaultySocket(connection, self._lock)
        with self._lock:
            self._sockets.add(made)
        return cast(socket.socket, made)

    def set(self, *, how: str, direction: str, bytes_per_s: float = BYTES_PER_S_MAX) -> int:
        """Replace the current fault, and return the number of lanes to which the new fault applies."""
        with self._lock:
            self.heal()
            self._fault = _Fault(how, direction, bytes_per_s)
            chosen = [one for one in self._sockets if one.carried and not one.ended]
            for one in chosen:
                one.fault = self._fault
            return len(chosen)

    def heal(self) -> None:
        """Remove the current fault, and close the lanes that have lost bytes."""
        with self._lock:
            fault, self._fault = self._fault, None
            if fault is None:
                return
            if fault.how == DEAD:
                for one in fault.struck:
                    one.end()
            for one in self._sockets:
                one.fault = None
            fault.healed.set()

    def state(self) -> dict[str, Any]:
        with self._lock:
            fault = self._fault
            if fault is None:
                return {"lanes": "", "lanes_struck": 0}
            return {"lanes": f"{fault.how} {fault.direction}", "lanes_struck": len(fault.struck)}


class FaultySocket:
    """A socket wrapper that injects faults into `recv_into` and `sendmsg`, which lanes use for all frames."""

    def __init__(self, real: socket.socket, lock: threading.RLock) -> None:
        self._real = real
        self._lock = lock
        self.fault: _Fault | None = None
        self.carried = False
        self.ended = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def recv_into(self, buffer: memoryview, nbytes: int = 0, flags: int = 0) -> int:
        into = buffer[: nbytes or len(buffer)]
        block = len(into) >= BLOCK_BYTES_MIN
        if block and self._strikes(CUT, TO_SERVER):
            count = self._real.recv_into(into[: len(into) // 2], 0, flags)
            self.end()
            return count
        if len(into) > PIECE_BYTES and self._trickles(TO_SERVER):
            into = into[:PIECE_BYTES]
        # Check for the fault after the bytes arrive, because the lane may already be blocked here when the fault
        # begins.
        while (count := self._real.recv_into(into, 0, flags)) and self._strikes(DEAD, TO_SERVER):
            pass
        if self.ended:
            return 0  # After a shutdown, the kernel still returns the bytes that it had buffered.
        if count >= BLOCK_BYTES_MIN:  # A lane that reads ahead does not fill its buffer.
            self.carried = True
        return count

    def sendmsg(self, buffers: Sequence[memoryview], ancillary: Sequence[Any] = (), flags: int = 0) -> int:
        if flags & socket.MSG_DONTWAIT and self.fault is not None:
            raise BlockingIOError  # A fault may block, so it must strike on the sending thread.
        *head, last = buffers
        block = len(last) >= BLOCK_BYTES_MIN
        if block and self._strikes(CUT, TO_WORKER):
            self._real.sendall(b"".join([*head, last[: len(last) // 2]]))
            self.end()
            raise BrokenPipeError("fault injection cut the lane")
        if self._strikes(DEAD, TO_WORKER):
            return sum(map(len, buffers))
        if len(last) > PIECE_BYTES and self._trickles(TO_WORKER):
            buffers = [buffers[0][:PIECE_BYTES]]
        count = self._real.sendmsg(buffers, ancillary, flags)
        if block:
            self.carried = True
        return count

    def end(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            self.ended = True
            self._real.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        with self._lock:
            self.ended = True
            self._real.close()

    def _strikes(self, how: str, direction: str) -> _Fault | None:
        """Return the lane's fault if it matches `how` and `direction`, and then count the lane as struck."""
        with self._lock:
            fault = self.fault
            if fault is None or self.ended or (fault.how, fault.direction) != (how, direction):
                return None
            fault.struck.add(self)
            return fault

    def _trickles(self, direction: str) -> bool:
        """Return whether a trickle applies in this direction. If so, first wait for the transfer time of one piece."""
        fault = self._strikes(TRICKLE, direction)
        if fault is not None:
            fault.healed.wait(PIECE_BYTES / fault.bytes_per_s)
        return fault is not None
