"""Rejects the gRPC calls of other users, on a server with `--same-user` (A1 same-user).

gRPC has no hook for accepted connections, so each call is checked. The result is not cached, because another user's
connection may later come from the same port.
"""

from __future__ import annotations

import socket
from functools import cached_property
from typing import Any

import grpc
import grpc.aio

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.transport.addresses import split
from paramserver.net.same_user import VARIABLE, Address, SameUser
from paramserver.server.calls.connections import connection_of
from paramserver.server.calls.handlers import abort
from paramserver.server.security.gate import MAKERS, Handler, Next
from paramserver.server.security.sockets import SocketSecurity


def user_gates(sockets: SocketSecurity, address: str) -> tuple[UserGate, ...]:
    """Return the interceptors that must come first on a gRPC server that listens on `address`."""
    return () if sockets.same_user is None else (UserGate(sockets.same_user, address),)


class UserGate(grpc.aio.ServerInterceptor):
    """The gRPC interceptor that admits only the processes of this server's user."""

    def __init__(self, same_user: SameUser, address: str) -> None:
        self._same_user = same_user
        self._address = address

    @cached_property
    def _bound(self) -> list[Address]:
        return [where for *_, where in socket.getaddrinfo(*split(self._address), type=socket.SOCK_STREAM)]

    async def intercept_service(
        self, continuation: Next, handler_call_details: grpc.HandlerCallDetails
    ) -> Handler | None:
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        serve: Any = handler.unary_unary or handler.unary_stream or handler.stream_stream

        async def call(request: Any, context: Any) -> Any:
            if not self._admits(context.peer()):
                return await abort(context, self._refusal())
            return await serve(request, context)

        return MAKERS[handler.request_streaming, handler.response_streaming](call)

    def _admits(self, peer: str) -> bool:
        try:
            return self._same_user.owner(connection_of(peer), self._bound) == self._same_user.user
        except ValueError:  # gRPC has no address for a client that has disconnected.
            return False

    def _refusal(self) -> Refusal:
        return Refusal(
            Reason.UNTRUSTED,
            f"this server admits only processes of the user who started it (uid {self._same_user.user})",
            hint=f"connect as that user, or start the servers with {VARIABLE}=false to admit all users of the machine",
        )
