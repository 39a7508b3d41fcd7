"""Serves `GetRows`, `GetTensors` and their streams.

A unary call is a stream with one request. The server repeats a failed read at other replicas, and with the model
that has the name by then. Only with `ALLOW_STALE` does it fall back to state that is not confirmed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import field
from functools import partial
from typing import Any, Literal, TypeAlias, TypeVar

import grpc
import grpc.aio

from paramserver.common.errors import Reason, Refusal, invalid, refuse_problems, shown
from paramserver.common.names import name_problems
from paramserver.consensus.core.dataclass import dataclass
from paramserver.model.spec import Mode
from paramserver.server.calls.admission import OverloadPolicy
from paramserver.server.calls.handlers import Context, MethodHandlers, parse
from paramserver.server.calls.pace import Pace
from paramserver.server.calls.read_budget import NoRoom, WritingRoom
from paramserver.server.observe.load import Load
from paramserver.server.observe.reads import ReadLabels, read_labels
from paramserver.server.reads.by_name.attempts import Attempts
from paramserver.server.reads.by_name.direct import DirectRows
from paramserver.server.reads.by_name.models import Found, NamedModel, Names
from paramserver.server.reads.by_name.reads import (
    RESPONSE_BYTES_MAX,
    RowsRead,
    TensorsRead,
    too_large,
    too_large_for_one_response,
)
from paramserver.server.reads.by_name.replicas import Progress, Replicas, Wanted
from paramserver.server.reads.pull import BOUNDED_MS_MAX
from paramserver.server.rpc.unrecorded_owners import UnrecordedOwners
from paramserver.server.security.readers import check_read
from paramserver.server.security.tokens import check_model
from paramserver.v1.reader_pb2 import ALLOW_STALE, GetRowsRequest, GetTensorsRequest
from paramserver.wire.methods import Method

SERVICE = "paramserver.v1.Reader"
REQUEST_BYTES_MAX = 2 << 20
NAMES_MAX = 1024
"""The most model names on one stream, which remembers its progress for each."""

Request: TypeAlias = GetRowsRequest | GetTensorsRequest
Read = TypeVar("Read", RowsRead, TensorsRead)


@dataclass(slots=True)
class _Opened:
    """A model name that the caller of one stream may read."""

    progress: Progress
    linearizable: ReadLabels
    bounded: ReadLabels
    unconfirmed: ReadLabels


@dataclass(slots=True)
class _Stream:
    """The state of one call. `kind` is its label in the metrics."""

    context: Context
    kind: Literal["lookup", "pull"]
    streamed: bool
    opened: dict[str, _Opened] = field(default_factory=dict)


Respond: TypeAlias = Callable[[Any, _Stream, Attempts], Awaitable[int]]
"""Sends the response to a request, and returns its age in milliseconds."""


class ReaderService:
    """Serves the `Reader` calls. It shares `room` and `pace` with the `Data` service, so their limits cover both."""

    def __init__(
        self,
        *,
        names: Names,
        direct: DirectRows,
        replicas: Replicas,
        room: WritingRoom,
        pace: Pace,
        busy: OverloadPolicy,
        load: Load,
        cluster_name: str,
        patience: float,
        owners: UnrecordedOwners,
    ) -> None:
        self._owners = owners
        self._names = names
        self._direct = direct
        self._replicas = replicas
        self._room = room
        self._pace = pace
        self._busy = busy
        self._load = load
        self._cluster_name = cluster_name
        self._patience = patience

    def handlers(self, calls: MethodHandlers) -> grpc.GenericRpcHandler:
        # A unary handler returns its response, which gRPC then holds without any limit. A handler that writes one
        # response looks the same to the caller, and applies the limits on memory and on slow readers.
        def unary(method: Method, respond: Respond, kind: Literal["lookup", "pull"]) -> grpc.RpcMethodHandler:
            async def serve(request: Request, context: Context) -> None:
                await self._serve(request, _Stream(context, kind, False), respond)

            return calls.server_stream(method.request, serve, bounded=_check_request_bytes)

        def streamed(method: Method, respond: Respond, kind: Literal["lookup", "pull"]) -> grpc.RpcMethodHandler:
            async def serve(context: Context) -> None:
                stream = _Stream(context, kind, True)
                while (data := await context.read()) is not grpc.aio.EOF:
                    _check_request_bytes(data)
                    await self._serve(parse(method.request, data), stream, respond)

            return calls.stream(serve)

        methods = {
            "GetRows": unary(Method.GET_ROWS, self._rows, "lookup"),
            "StreamRows": streamed(Method.STREAM_ROWS, self._rows, "lookup"),
            "GetTensors": unary(Method.GET_TENSORS, self._tensors, "pull"),
            "StreamTensors": streamed(Method.STREAM_TENSORS, self._tensors, "pull"),
        }
        return grpc.method_handlers_generic_handler(SERVICE, methods)

    async def _serve(self, request: Request, stream: _Stream, respond: Respond) -> None:
        clock = asyncio.get_running_loop().time
        attempts = Attempts(clock(), request.bounded_ms, stream.context.time_remaining(), self._patience)
        await self._pace.turn()
        try:
            self._check(request)
            age_ms = await respond(request, stream, attempts)
        except NoRoom:
            busy = self._busy.refusal("limit reached for responses queued for reads (--pulls-bytes-max)")
            raise self._rejected(request, stream, busy) from None
        except Refusal as refusal:
            self._rejected(request, stream, refusal)
            raise
        if attempts.confirmed:
            self._load.reads.served(_labels(request, stream), clock() - attempts.arrived_s, age_ms)
        else:
            self._load.reads.served(stream.opened[request.model].unconfirmed, clock() - attempts.arrived_s, None)

    def _rejected(self, request: Request, stream: _Stream, refusal: Refusal) -> Refusal:
        """Count the error, and add its hint to its message, because these callers do not decode an error's details."""
        if request.model in stream.opened:
            self._load.reads.rejected(_labels(request, stream), refusal.reason)
        if refusal.hint:
            refusal.message = f"{refusal.message}; {refusal.hint}"
        return refusal

    def _check(self, request: Request) -> None:
        if request.cluster_name and request.cluster_name != self._cluster_name:
            own = f"the cluster {self._cluster_name!r}" if self._cluster_name else "a cluster without a name"
            message = f"this server belongs to {own}, but the request is for {shown(request.cluster_name)!r}"
            raise Refusal(Reason.WRONG_CLUSTER, message, field="cluster_name", hint="check the servers' addresses")
        if request.bounded_ms > BOUNDED_MS_MAX:
            raise invalid("bounded_ms", f"at most {BOUNDED_MS_MAX} (a day)", request.bounded_ms)
        if request.consistency and request.consistency != ALLOW_STALE:
            raise invalid("consistency", "0 or ALLOW_STALE", request.consistency)
        if request.consistency and request.bounded_ms:
            raise invalid("bounded_ms", "0, because ALLOW_STALE accepts any age", request.bounded_ms)

    # --- Responses

    async def _rows(self, request: GetRowsRequest, stream: _Stream, attempts: Attempts) -> int:
        model = self._names.last(request.model)
        progress = None if model is None else _progress_if_readable(stream, request.model, model, self._owners)
        if model is not None and progress is not None:
            found = await self._direct.respond(model, request, progress, attempts)
            if found is not None:
                response, age_ms = found
                async with self._room.room(len(response)):
                    await self._write(stream, response)
                return age_ms
        async with contextlib.AsyncExitStack() as held:
            read, version, age_ms = await self._fetch(
                request, stream, partial(RowsRead, request=request), held, attempts
            )
            await self._write(stream, read.response(read.fetched_rows(), version, age_ms, confirmed=attempts.confirmed))
        return age_ms

    async def _tensors(self, request: GetTensorsRequest, stream: _Stream, attempts: Attempts) -> int:
        read_of = partial(TensorsRead, request=request, streamed=stream.streamed)
        async with contextlib.AsyncExitStack() as held:
            read, version, age_ms = await self._fetch(request, stream, read_of, held, attempts)
            response = partial(read.response, version=version, age_ms=age_ms, confirmed=attempts.confirmed)
            entries: list[bytes] = []
            size_bytes = 0
            for entry in read.entries():
                if entries and size_bytes + len(entry) > RESPONSE_BYTES_MAX:
                    if not stream.streamed:
                        raise too_large_for_one_response(size_bytes + len(entry))
                    await self._write(stream, response(entries, more=True))
                    entries, size_bytes = [], 0
                entries.append(entry)
                size_bytes += len(entry)
                await self._pace.turn()
            await self._write(stream, response(entries, more=False))
        return age_ms

    async def _write(self, stream: _Stream, response: bytes) -> None:
        try:
            async with self._room.write():
                await stream.context.write(response)
        except TimeoutError:
            message = "the client has stopped reading its responses"
            raise self._busy.refusal(message, hint="read them as they arrive, or raise --reader-timeout-ms") from None

    # --- Attempts

    async def _fetch(
        self,
        request: Request,
        stream: _Stream,
        read_of: Callable[[NamedModel], Read],
        held: contextlib.AsyncExitStack,
        attempts: Attempts,
    ) -> tuple[Read, int, int]:
        """Return a read with its pieces filled, its version and its age. `held` gets the reservation of its memory."""
        refuse_problems(name_problems("model", request.model))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(attempts.deadline_s):
                while (fetched := await self._attempt(request, stream, read_of, held, attempts)) is None:
                    await held.aclose()
                    await attempts.pause()
                return fetched
        raise attempts.exhausted(request.model, allow_stale=request.consistency == ALLOW_STALE)

    async def _attempt(
        self,
        request: Request,
        stream: _Stream,
        read_of: Callable[[NamedModel], Read],
        held: contextlib.AsyncExitStack,
        attempts: Attempts,
    ) -> tuple[Read, int, int] | None:
        allow_stale = request.consistency == ALLOW_STALE
        finding = self._names.find(request.model, attempts.named_since_s, attempts.silence_s, allow_stale=allow_stale)
        found = await attempts.result_of(finding)
        if found is None:
            return None
        model = _readable(request.model, found, self._owners)
        progress = _progress(stream, request.model, model)
        if progress.model != model.model:  # The stream has already read this model's successor.
            attempts.forget_name()
            return None
        read = read_of(model)
        await held.enter_async_context(self._room.room(read.size_bytes))
        wanted = Wanted(
            model=model,
            progress=progress,
            bounded_ms=request.bounded_ms,
            timeout_s=attempts.silence_s,
            allow_stale=allow_stale,
        )
        version = await attempts.result_of(self._replicas.fetch(read.pieces, wanted))
        if version is None:
            return None
        attempts.confirmed = found.confirmed and all(piece.confirmed for piece in read.pieces)
        return read, version, attempts.age_ms(found.as_of_s, max((piece.age_ms for piece in read.pieces), default=0))


def _readable(name: str, found: Found, owners: UnrecordedOwners) -> NamedModel:
    """Return the model, or raise `Refusal` if the caller cannot read it."""
    model = found.model
    if model is None:
        check_model(name, None)
        raise Refusal(Reason.NOT_FOUND, f"no model {name!r}", field="model", hint="create it first, or check the name")
    check_model(name, model.spec, partial(owners.established, model.model))
    if model.spec.mode is Mode.PUBLISHED:
        message = f"{name!r} holds published weights, which this call cannot read"
        raise Refusal(Reason.CONFLICT, message, field="model", hint="use the Python client, or an export")
    check_read(model.spec)
    if not found.open:
        raise Refusal(Reason.NOT_OPEN, f"model {name!r} has no initial values yet", retry_after_ms=100)
    return model


def _progress_if_readable(stream: _Stream, name: str, model: NamedModel, owners: UnrecordedOwners) -> Progress | None:
    """Return the stream's progress in a model that may be outdated, or None if the caller cannot read that model."""
    opened = stream.opened.get(name)
    if opened is not None:
        return opened.progress if opened.progress.model == model.model else None
    try:
        check_model(name, model.spec, partial(owners.established, model.model))
        check_read(model.spec)
        return _progress(stream, name, model)
    except Refusal:
        return None


def _progress(stream: _Stream, name: str, model: NamedModel) -> Progress:
    """Record that the stream reads this model, and return its progress in the newest model of that name."""
    opened = stream.opened.get(name)
    if opened is None:
        if len(stream.opened) >= NAMES_MAX:
            raise too_large("model", f"at most {NAMES_MAX} models on a stream", "one more", "open another stream")
        labels = partial(read_labels, model.spec.name, stream.kind)
        opened = stream.opened[name] = _Opened(
            Progress(), labels(linearizable=True), labels(bounded=True), labels(unconfirmed=True)
        )
    if opened.progress.model < model.model:  # The models of one name have ascending IDs.
        opened.progress = Progress(model.model)
    return opened.progress


def _labels(request: Request, stream: _Stream) -> ReadLabels:
    opened = stream.opened[request.model]
    return opened.bounded if request.bounded_ms else opened.linearizable


def _check_request_bytes(data: bytes) -> None:
    """Reject an oversized request before it is parsed, because parsing it would delay the votes on this event loop."""
    if len(data) > REQUEST_BYTES_MAX:
        expected, hint = f"at most {REQUEST_BYTES_MAX:,} bytes", "divide it into several requests"
        raise too_large("request", expected, f"{len(data):,} bytes", hint)
