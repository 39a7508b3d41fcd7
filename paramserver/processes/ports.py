"""Reserves ports of the loopback interface, also for the time while the server that uses one is dead.

Invariant: a reserved port is bound here with SO_REUSEADDR, without listening. Linux then lets one other socket with
SO_REUSEADDR, which gRPC sets, bind it and listen, and never uses the port for an outgoing connection. A port that was
only found free and closed again could be taken by either.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Sequence
from types import TracebackType


class ReservedPorts:
    """`count` ports of the loopback interface; released by `close()` or at the end of a `with`."""

    host = "127.0.0.1"

    def __init__(self, count: int, preferred: Sequence[int] = ()) -> None:
        """`preferred`: the ports to try first, in order. A free port replaces each one that is in use."""
        self._sockets: list[socket.socket] = []
        try:
            for index in range(count):
                holder = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
                self._sockets.append(holder)
                holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if preferred:
                    with contextlib.suppress(OSError):
                        holder.bind((self.host, preferred[index]))
            # Only now, so that a replacement is never one of the preferred ports.
            for holder in self._sockets:
                if not holder.getsockname()[1]:
                    holder.bind((self.host, 0))
        except OSError:
            self.close()
            raise
        self.numbers: tuple[int, ...] = tuple(holder.getsockname()[1] for holder in self._sockets)

    def close(self) -> None:
        for holder in self._sockets:
            holder.close()
        self._sockets.clear()

    def __enter__(self) -> ReservedPorts:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
