"""How connections between nodes are secured: not at all, or by what the server passes in.

Must not know: certificates, TLS.
"""

from __future__ import annotations

import socket
from typing import Protocol


class Security(Protocol):
    """Both ends of the sockets between nodes, on the event loop. `dialled` and `accepted` take a connection and return
    one that is used in its place. They close it and raise `OSError` when the other end is no node of the cluster."""

    async def dialled(self, connection: socket.socket, host: str) -> socket.socket: ...

    async def accepted(self, connection: socket.socket) -> socket.socket: ...

    async def report(self, address: str) -> None:
        """An introduction at `address` failed: log why, if that is due to the security."""

    def bulk(self, connection: socket.socket) -> socket.socket:
        """This connection is going to carry payloads. Returns the one that its thread uses in its place."""


class PlainText:
    """Nothing is encrypted, and everybody is believed."""

    async def dialled(self, connection: socket.socket, host: str) -> socket.socket:
        return connection

    async def accepted(self, connection: socket.socket) -> socket.socket:
        return connection

    async def report(self, address: str) -> None:
        return

    def bulk(self, connection: socket.socket) -> socket.socket:
        return connection
