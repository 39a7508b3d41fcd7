"""Define how connections between nodes are secured. The server supplies TLS, and the default is plain text."""

from __future__ import annotations

import socket
from typing import Protocol


class Security(Protocol):
    """Secures both ends of the sockets between nodes. Its methods run on the event loop.

    `dialled` and `accepted` take a connection and return the socket to use instead. If the other end is not a node of
    the cluster, they close the connection and raise `OSError`.
    """

    async def dialled(self, connection: socket.socket, host: str) -> socket.socket: ...

    async def accepted(self, connection: socket.socket) -> socket.socket: ...

    async def report(self, address: str) -> None:
        """Log the cause of a failed handshake with `address`, if the cause is a security problem."""

    def bulk(self, connection: socket.socket) -> socket.socket:
        """Return the socket to use when a separate thread takes over this connection to carry large payloads."""


class PlainText:
    """No encryption and no authentication."""

    async def dialled(self, connection: socket.socket, host: str) -> socket.socket:
        return connection

    async def accepted(self, connection: socket.socket) -> socket.socket:
        return connection

    async def report(self, address: str) -> None:
        return

    def bulk(self, connection: socket.socket) -> socket.socket:
        return connection
