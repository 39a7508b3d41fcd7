"""Applies mutual TLS to a server's connections to other nodes and to the data connections (lanes) of workers.

Both ends present a certificate, and a connection between nodes requires node certificates. Each distinct failure is
logged at most once every TOLD_S seconds. With `--same-user`, the connections of other users are closed first.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
import time

from paramserver.net import flow, tls, tls_problems, tls_socket
from paramserver.net.same_user import SameUser

log = logging.getLogger("paramserver")

TOLD_S = 60.0
"""How long a repeated message is suppressed. A rejected client may retry many times per second."""
TOLD_MAX = 1024


class SocketSecurity:
    """Implements `paramserver.consensus.transport.security.Security`. Without `certificates`, it uses plain text."""

    def __init__(self, certificates: tls.Certificates | None, same_user: SameUser | None = None) -> None:
        self.certificates = certificates
        self.same_user = same_user
        self._told: dict[str, float] = {}

    def admits(self, connection: socket.socket) -> bool:
        """Return whether the user at the other end of an accepted connection may use this server."""
        return self.same_user is None or self.same_user.admits(connection)

    def _check_user(self, connection: socket.socket) -> None:
        if not self.admits(connection):
            connection.close()
            raise ConnectionRefusedError("the connection belongs to another user, or has been closed")

    async def dialled(self, connection: socket.socket, host: str) -> socket.socket:
        if self.certificates is None:
            return connection
        return await self._secured(connection, f"the node at {_other(connection)}", self.certificates.name_of(host))

    async def accepted(self, connection: socket.socket) -> socket.socket:
        self._check_user(connection)
        if self.certificates is None:
            return connection
        other = _other(connection)
        secured = await self._secured(connection, f"the peer at {other}", None)
        if not tls.is_node(tls_socket.certificate_of(secured)):
            secured.close()
            problem = f"the peer at {other} presented a client certificate (no serverAuth) on the port for nodes"
            self.tell(problem)
            raise ConnectionRefusedError(problem)
        return secured

    async def accepted_lane(self, connection: socket.socket) -> socket.socket:
        """Secure a lane. Any client certificate is accepted, because the client identifies itself with a key after the
        TLS handshake.
        """
        self._check_user(connection)
        if self.certificates is None:
            return connection
        return await self._secured(connection, f"the client at {_other(connection)}", None)

    def bulk(self, connection: socket.socket) -> socket.socket:
        return flow.controlled(connection, flow.REPLICATION_BYTES)

    async def report(self, address: str) -> None:
        if problem := await self.explain(address):
            self.tell(problem)

    async def explain(self, address: str) -> str:
        """Return the TLS problem that prevents connecting to `address`, or ""."""
        return await asyncio.to_thread(tls_problems.explain, address, self.certificates)

    def tell(self, problem: str) -> None:
        """Log the problem, unless it was logged within the last TOLD_S seconds."""
        now_s = time.monotonic()
        if now_s < self._told.get(problem, 0.0):
            return
        if len(self._told) >= TOLD_MAX:
            self._told.clear()
        self._told[problem] = now_s + TOLD_S
        log.error("%s", problem)

    async def _secured(self, connection: socket.socket, other: str, host: str | None) -> socket.socket:
        assert self.certificates is not None
        loaded = self.certificates.current()
        try:
            return await tls_socket.secure(connection, loaded.client if host else loaded.server, host)
        except ssl.SSLEOFError, ConnectionError:
            raise  # The peer stopped, or it only checked whether the port is open.
        except OSError as error:
            self.tell(f"{other} {tls_problems.why(error)}; {tls_problems.HOW}")
            raise


def _other(connection: socket.socket) -> str:
    """Return the peer's host. The port is omitted because it differs for each connection."""
    try:
        return str(connection.getpeername()[0])
    except OSError:
        return "a disconnected host"
