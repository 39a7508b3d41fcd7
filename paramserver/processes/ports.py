"""Reserves loopback ports, so that a server's port stays available even while the server is down.

A reserved port is bound with SO_REUSEADDR, but not listened on. Linux then never uses it for an outgoing connection,
yet lets another socket with SO_REUSEADDR, such as gRPC's, bind it and listen. If the port were merely found free and
closed again, another process could take it.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Sequence
from types import TracebackType


class ReservedPorts:
    """Reserves `count` loopback ports until `close()` is called or the `with` block ends."""

    host = "127.0.0.1"

    def __init__(self, count: int, preferred: Sequence[int] = ()) -> None:
        """Reserve the `preferred` ports, if given. If a preferred port is in use, reserve a free port instead."""
        self._sockets: list[socket.socket] = []
        try:
            for index in range(count):
                holder = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
                self._sockets.append(holder)
                holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if preferred:
                    with contextlib.suppress(OSError):
                        holder.bind((self.host, preferred[index]))
            # Choose free ports only after all preferred ports are bound. Otherwise the kernel could hand out one of the
            # preferred ports as a free port.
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
