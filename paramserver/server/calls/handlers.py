"""Wraps every gRPC handler to parse requests, enforce limits, and convert errors into gRPC statuses.

The wrappers guarantee the following:

- A call for another cluster, or beyond the node's limits, is rejected before its handler starts.
- A request that cannot be parsed fails with INVALID_ARGUMENT.
- Every failed call carries error details in the trailing metadata `paramserver-error-bin`.
- An unexpected exception is logged, and the client receives INTERNAL without the exception's text.
- No unary call takes longer than SERVER_DEADLINE_MS, whatever deadline the client sets.
- A client that does not read the final status of a stream is disconnected.
- A client's disconnection is not counted as a bug or a rejection, whatever gRPC raises in the handler.
"""

from __future__ import annotations

import asyncio
import copy
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, TypeAlias, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from paramserver.common.errors import ERROR_METADATA_KEY, Reason, Refusal, invalid
from paramserver.server.calls.admission import Admission, BeyondShare
from paramserver.server.calls.connections import connection_of, sever
from paramserver.server.calls.limits import Limits
from paramserver.server.observe.counters import Counters
from paramserver.wire.methods import Method

log = logging.getLogger(__name__)

SERVER_DEADLINE_MS = 60_000
"""The server's time limit for unary calls and pulls. A client's deadline may be shorter."""

GONE_MS = 1000
"""When a write fails because the client has disconnected, gRPC cancels the call, usually within a millisecond. If no
cancellation arrives within this time, the failure is treated as a bug in the server.
"""

UNARY_BYTES_MAX = 2_200_000
"""The maximum size of a unary request. Larger data is sent in streams."""

Context: TypeAlias = Any
"""`grpc.aio.ServicerContext[bytes, bytes]`."""
Request = TypeVar("Request", bound=Message)
Unary: TypeAlias = Callable[[Request, Context], Awaitable[Message]]
Stream: TypeAlias = Callable[[Context], Coroutine[Any, Any, None]]
"""A handler that reads with `context.read()` and writes with `context.write()`."""
ServerStream: TypeAlias = Callable[[Request, Context], Coroutine[Any, Any, None]]
Check: TypeAlias = Callable[[Any], None]
"""Checks a call's metadata. Raises `Refusal` if the call is for another cluster."""


def parse[Request: Message](kind: type[Request], data: bytes) -> Request:
    try:
        return kind.FromString(data)
    except DecodeError:
        name = kind.DESCRIPTOR.name
        raise Refusal(
            Reason.INVALID,
            f"request: expected a {name} message, received {len(data)} bytes that cannot be parsed",
            field="request",
            expected=name,
            received=f"{len(data)} bytes",
        ) from None


def status_code(refusal: Refusal) -> grpc.StatusCode:
    return grpc.StatusCode[refusal.code]


class _ByPath(grpc.GenericRpcHandler):
    def __init__(self, handlers: Mapping[str, grpc.RpcMethodHandler]) -> None:
        self._handlers = handlers

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
        return self._handlers.get(handler_call_details.method)


class MethodHandlers:
    """Creates the gRPC method handlers of a server.

    Args:
        counters: Counts rejected calls by reason.
        admission: Limits concurrent calls. None means no limit.
        part_ms: How long the final status of a stream may stay unread before the client is disconnected.
        check: Rejects calls for other clusters. None disables the check.
    """

    def __init__(
        self,
        counters: Counters,
        admission: Admission | None = None,
        *,
        part_ms: int = Limits().reader_timeout_ms,
        check: Check | None = None,
    ) -> None:
        self._counters = counters
        self._check = check
        self._admission = admission
        self._part_s = part_ms / 1000

    def guarded(self, admit: Check) -> MethodHandlers:
        """Return handlers that also pass each call's metadata to `admit`, which may raise `Refusal`."""

        def check(metadata: Any) -> None:
            if self._check is not None:
                self._check(metadata)
            admit(metadata)

        guarded = copy.copy(self)
        guarded._check = check
        return guarded

    def service(
        self, handlers: Mapping[Method, Any], bounded: Mapping[Method, Callable[[bytes], None]] | None = None
    ) -> grpc.GenericRpcHandler:
        """Wrap each handler as its method's descriptor requires. `bounded` is as in `server_stream`."""
        wrapped = {}
        for method, handler in handlers.items():
            if method.streams_requests:
                wrapped[method.path] = self.stream(handler)
            elif method.streams_responses:
                wrapped[method.path] = self.server_stream(method.request, handler, bounded=(bounded or {}).get(method))
            else:
                wrapped[method.path] = self.unary(method.request, handler)
        return _ByPath(wrapped)

    def unary(self, kind: type[Request], handler: Unary[Request]) -> grpc.RpcMethodHandler:
        async def call(data: bytes, context: Context) -> bytes:
            async def work() -> bytes:
                if len(data) > UNARY_BYTES_MAX:
                    # Reject an oversized request before parsing it. It could contain a million tiny fields, and parsing
                    # them would delay the Raft votes that this event loop also handles.
                    received = f"{len(data)} bytes"
                    raise invalid("request", f"at most {UNARY_BYTES_MAX} bytes", received, reason=Reason.TOO_LARGE)
                async with _Deadline():
                    return (await handler(parse(kind, data), context)).SerializeToString()

            return await self._guard(work, context)

        return grpc.unary_unary_rpc_method_handler(call)

    def server_stream(
        self,
        kind: type[Request],
        handler: ServerStream[Request],
        *,
        bounded: Callable[[bytes], None] | None = None,
    ) -> grpc.RpcMethodHandler:
        """Wrap a server-streaming handler. `bounded` raises `Refusal` if a request is too large to parse."""

        async def call(data: bytes, context: Context) -> None:
            async def work() -> None:
                if bounded is not None:
                    bounded(data)
                await handler(parse(kind, data), context)

            await self._guard(work, context)

        return grpc.unary_stream_rpc_method_handler(call)

    def stream(self, handler: Stream) -> grpc.RpcMethodHandler:
        async def call(_requests: Any, context: Context) -> None:
            await self._guard(lambda: handler(context), context)

        return grpc.stream_stream_rpc_method_handler(call)

    async def _guard(self, work: Callable[[], Awaitable[Any]], context: Context) -> Any:
        if self._check is not None:
            try:
                self._check(context.invocation_metadata())
            except Refusal as refusal:
                return await self._refused(refusal, context)
        admission = self._admission
        if admission is None:
            return await self._served(work, context)
        peer = context.peer()
        try:
            admission.enter(peer)
        except Refusal as refusal:
            return await self._refused(refusal, context)
        try:
            return await self._served(work, context)
        finally:
            admission.leave(peer)

    async def _served(self, work: Callable[[], Awaitable[Any]], context: Context) -> Any:
        reached: Refusal
        try:
            return await work()
        except Refusal as refusal:
            reached = refusal.with_traceback(None)  # The traceback would form a reference cycle.
        except asyncio.CancelledError:
            raise
        except Exception as error:
            if isinstance(error, grpc.aio.BaseError) and not isinstance(error, grpc.aio.UsageError):
                await self._broken_off(error)
            log.exception("a handler failed")
            reached = Refusal(Reason.INTERNAL, "this is a bug in the server; see its log")
        return await self._refused(reached, context)

    async def _broken_off(self, error: grpc.aio.BaseError) -> None:
        """Handle a gRPC error in a handler. Return only if the error was not caused by a disconnection or an abort."""
        if not isinstance(error, grpc.aio.InternalError):
            raise error  # This server aborted the call, or it is stopping.
        # A write failed, usually because the client cancelled, crashed or reached its deadline. If the client is gone,
        # gRPC cancels this task during the sleep below. If the sleep completes, the client is still connected.
        self._counters.add("calls_broken_off")
        await asyncio.sleep(GONE_MS / 1000)

    async def _refused(self, refusal: Refusal, context: Context) -> Any:
        kind = "busy_identity" if isinstance(refusal, BeyondShare) else refusal.reason.value.lower()
        self._counters.add(f"refused_{kind}")
        try:
            async with asyncio.timeout(self._part_s):
                return await abort(context, refusal)
        except TimeoutError:
            # The client is not reading, so gRPC would keep its unread replies in memory indefinitely.
            self._counters.add("connections_closed_unread")
            sever({connection_of(context.peer())})
            raise asyncio.CancelledError from None


async def abort(context: Context, refusal: Refusal) -> None:
    """End the call with an error. This raises gRPC's `AbortError`, or `CancelledError` if the client is gone."""
    try:
        await context.abort(status_code(refusal), refusal.message, ((ERROR_METADATA_KEY, refusal.detail()),))
    except grpc.aio.AbortError as error:
        asyncio.get_running_loop().call_soon(error.with_traceback, None)  # gRPC keeps it in a reference cycle.
        raise
    except grpc.aio.InternalError:
        # The client has disconnected. gRPC would log an `InternalError` as a failure of the handler, so report a
        # cancellation instead.
        raise asyncio.CancelledError from None


class _Deadline:
    """Like `asyncio.timeout` with SERVER_DEADLINE_MS, but raises a `Refusal` when the time is up."""

    def __init__(self) -> None:
        self._timeout = asyncio.timeout(SERVER_DEADLINE_MS / 1000)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()

    async def __aexit__(self, *error: Any) -> None:
        try:
            await self._timeout.__aexit__(*error)
        except TimeoutError:
            message = f"the call exceeded the server's time limit of {SERVER_DEADLINE_MS} ms"
            raise Refusal(Reason.DEADLINE, message) from None
