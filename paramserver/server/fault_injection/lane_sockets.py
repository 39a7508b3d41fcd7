"""The server's ends of workers' lanes, with what may be wrong with them.

Invariants: a fault is given to the lanes that have carried a block and are open, never to later ones; a lane counts as
struck only when the fault met its bytes; after bytes that were lost none arrive, as on TCP. Must not know: what frames
mean, streams.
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
"""A lane sends and receives a payload as a buffer of its own. One of this size is taken for a block, not a header."""
PIECE_BYTES = 251
"""Of a trickle. Odd, so that pieces end within numbers."""
BYTES_PER_S_MAX = 1e11


@dataclass(slots=True)
class _Fault:
    how: str
    direction: str
    bytes_per_s: float
    struck: set[FaultySocket] = field(default_factory=set)
    healed: threading.Event = field(default_factory=threading.Event)


class LaneFaults:
    """One fault at a time. Used on any thread."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._sockets: weakref.WeakSet[FaultySocket] = weakref.WeakSet()
        self._fault: _Fault | None = None

    def around(self, secure: Secure | None) -> Secure:
        """For the listener, in place of `secure`."""

        async def accepted(connection: socket.socket) -> socket.socket:
            return self.wrap(connection if secure is None else await secure(connection))

        return accepted

    def wrap(self, connection: socket.socket) -> socket.socket:
        made = FaultySocket(connection, self._lock)
        with self._lock:
            self._sockets.add(made)
        return cast(socket.socket, made)

    def set(self, *, how: str, direction: str, bytes_per_s: float = BYTES_PER_S_MAX) -> int:
        """In place of the fault before. Returns how many lanes have it."""
        with self._lock:
            self.heal()
            self._fault = _Fault(how, direction, bytes_per_s)
            chosen = [one for one in self._sockets if one.carried and not one.ended]
            for one in chosen:
                one.fault = self._fault
            return len(chosen)

    def heal(self) -> None:
        """Lanes that lost bytes end."""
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
    """Frames pass by `recv_into` and `sendmsg`; all else is left to the real socket."""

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
        # Asked after bytes came: a lane is waiting for its next frame when the fault begins.
        while (count := self._real.recv_into(into, 0, flags)) and self._strikes(DEAD, TO_SERVER):
            pass
        if self.ended:
            return 0  # the kernel still hands out what it had
        if block and count == len(into):
            self.carried = True
        return count

    def sendmsg(self, buffers: Sequence[memoryview]) -> int:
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
        count = self._real.sendmsg(buffers)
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
        """The lane's fault, if it is this one; the lane then counts as struck."""
        with self._lock:
            fault = self.fault
            if fault is None or self.ended or (fault.how, fault.direction) != (how, direction):
                return None
            fault.struck.add(self)
            return fault

    def _trickles(self, direction: str) -> bool:
        """If it does, this takes as long as a piece."""
        fault = self._strikes(TRICKLE, direction)
        if fault is not None:
            fault.healed.wait(PIECE_BYTES / fault.bytes_per_s)
        return fault is not None
