"""Authorizes every gRPC call to a server that uses TLS.

`wire/methods.py` gives the role that each method requires, and an unlisted method requires the admin role. The audit
log records every rejected call and every call to an admin method.

This module does not check which models a caller may access. Each service does that with `tokens.check_model`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

import grpc
import grpc.aio

from paramserver.common.errors import Reason, Refusal
from paramserver.net.tls import is_node
from paramserver.net.tls_problems import HOW, I_SPEAK_TLS
from paramserver.server.calls.connections import connection_of
from paramserver.server.calls.handlers import abort
from paramserver.server.catalogue.state import TokenRole
from paramserver.server.security.clock import READ_CLOCK
from paramserver.server.security.tokens import CALLER, Caller, Tokens, audit
from paramserver.wire.methods import PROBE, Method, Role

CHANGE_TOKENS = (Method.TOKENS.path, Method.RESTORE.path)
CLEANS_UP = Method.DELETE_MODEL.path
"""This method normally requires the admin role, but workers may call it to delete models that were never initialized.
The gate therefore admits workers, and the service rejects their requests to delete any other model.
"""
LEAST = {method.path: method.role for method in Method}
OTHER_SERVICES = {
    "/consensus.v1.Peer/": Role.NODE,
    READ_CLOCK: Role.NODE,
    PROBE: Role.NODE,
    "/grpc.health.": Role.READER,
    "/grpc.reflection.": Role.READER,
}
"""The roles that the methods outside `paramserver.proto` require, by the start of their paths."""

Handler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"
Next: TypeAlias = "Callable[[grpc.HandlerCallDetails], Awaitable[Handler | None]]"
MAKERS: dict[tuple[bool, bool], Callable[..., Handler]] = {
    (False, False): grpc.unary_unary_rpc_method_handler,
    (False, True): grpc.unary_stream_rpc_method_handler,
    (True, True): grpc.stream_stream_rpc_method_handler,
}
"""gRPC's handler factories, keyed by (the request is a stream, the response is a stream)."""


def role_for(path: str) -> Role:
    others = (role for start, role in OTHER_SERVICES.items() if path.startswith(start))
    return LEAST.get(path) or next(others, Role.ADMIN)


class Gate(grpc.aio.ServerInterceptor):
    """The gRPC interceptor that authorizes calls.

    `secured` is whether the server uses TLS. Without TLS, every call is allowed. `tell` logs a message unless the same
    message was logged recently.
    """

    def __init__(self, tokens: Tokens, *, secured: bool, tell: Callable[[str], None]) -> None:
        self._tokens = tokens
        self._secured = secured
        self._tell = tell

    async def intercept_service(
        self, continuation: Next, handler_call_details: grpc.HandlerCallDetails
    ) -> Handler | None:
        method = handler_call_details.method
        if method == I_SPEAK_TLS:
            return grpc.unary_unary_rpc_method_handler(self._other_speaks_tls)
        if method == READ_CLOCK and self._secured:
            return self._guarded(grpc.unary_unary_rpc_method_handler(self._read_clock), method)
        handler = await continuation(handler_call_details)
        return self._guarded(handler, method) if handler is not None and self._secured else handler

    def _guarded(self, handler: Handler, method: str) -> Handler:
        serve: Any = handler.unary_unary or handler.unary_stream or handler.stream_stream

        async def call(request: Any, context: Any) -> Any:
            try:
                caller = self._admitted(method, context)
            except Refusal as refusal:
                return await self._refuse(method, context, refusal)
            # A call is normally cancelled when its token becomes invalid. Calls that change the tokens are exempt,
            # because they could otherwise cancel themselves.
            if caller is None or method in CHANGE_TOKENS:
                return await serve(request, context)
            CALLER.set(caller)
            try:
                async with asyncio.timeout(None) as until:
                    with self._tokens.running(caller, until):
                        return await serve(request, context)
            except TimeoutError:
                if not until.expired():
                    raise
            return await self._refuse(method, context, self._tokens.why_ended(caller))

        return MAKERS[handler.request_streaming, handler.response_streaming](call)

    def _admitted(self, method: str, context: Any) -> Caller | None:
        """Return the caller, or None for a node, which may call every method. Raises `Refusal` to deny the call."""
        shown = context.auth_context()
        host = connection_of(context.peer())[0]
        needed = role_for(method)
        certificate = f"certificate {shown.get('x509_common_name', [b'?'])[0].decode(errors='replace')!r}"
        if is_node(shown.get("x509_pem_cert", [b""])[0]):
            # Nodes never call admin methods. Such a call must come from a person who is using a node's certificate, so
            # record it in the audit log.
            if needed is Role.ADMIN:
                audit.info("%s (node) from %s calls %s", certificate, host, method)
            return None
        if needed is Role.NODE:
            raise Refusal(Reason.FORBIDDEN, f"{method} is for nodes only, and the caller has a client certificate")
        if self._tokens.needed:
            metadata = dict(context.invocation_metadata() or ())
            caller = self._tokens.holder(str(metadata.get("authorization", "")), host)
        else:
            caller = Caller(certificate, TokenRole.ADMIN)
        if caller.role < (Role.WORKER if method == CLEANS_UP else needed):
            problem = f"{caller.name} may not call {method}, which requires the {needed.name.lower()} role"
            raise Refusal(Reason.FORBIDDEN, problem)
        if needed is Role.ADMIN:
            audit.info("%s from %s calls %s", caller.name, host, method)
        return caller

    async def _refuse(self, method: str, context: Any, refusal: Refusal) -> None:
        audit.warning("rejected %s from %s: %s", method, connection_of(context.peer())[0], refusal.message)
        await abort(context, refusal)

    async def _read_clock(self, _request: bytes, _context: Any) -> bytes:
        return self._tokens.wall.reading()

    async def _other_speaks_tls(self, _request: bytes, context: Any) -> bytes:
        host = connection_of(context.peer())[0]
        self._tell(f"the client at {host} uses TLS, but this server has no certificates; {HOW}")
        return b""
