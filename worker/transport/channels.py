"""Implements the client's `Network` interface with one persistent grpc.aio channel per server address.

Message sizes are limited in both directions, and keepalive pings detect dead connections. gRPC errors are converted to
`Refusal`. The callers choose the server and decide whether to retry.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from typing import Any

import grpc
import grpc.aio

from paramserver.common.errors import ERROR_METADATA_KEY, Refusal
from paramserver.net import hosts, tls_problems
from paramserver.net.channels import open_async_channel
from paramserver.net.identity import Metadata
from paramserver.net.tls import Certificates
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame, decode_block
from paramserver.worker.environment import AUTO, transport_from_environment
from paramserver.worker.transport.lane_ports import LanePort, UnreachableLanePorts, opened
from paramserver.worker.transport.lane_pull_client import PullLanes
from paramserver.worker.transport.network import READS, Method, PushMethod, StreamEnded
from paramserver.worker.transport.prepared_connections import PreparedConnection, open_connection

MESSAGE_BYTES_MAX = 8 << 20

DISCONNECTED_MS = 100
"""How long a push waits before it retries a disconnected server, unless a leader announces itself first.

Earlier attempts at a dead server would only take CPU time from the election, if workers and servers share cores.
"""
OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # A restarted server needs more than 100 ms to become leader, so the client reconnects before that happens.
    ("grpc.max_reconnect_backoff_ms", 100),
    ("grpc.http2.max_frame_size", (16 << 20) - 1),
    ("grpc.http2.lookahead_bytes", 64 << 20),
    # The window is fixed, so gRPC need not probe the bandwidth. On a slow link, a probe's ping could time out.
    ("grpc.http2.bdp_probe", 0),
    # The client retries instead of gRPC, because only the client knows which blocks were acknowledged.
    ("grpc.enable_retries", 0),
)


class GrpcNetwork:
    """A `Network` that uses gRPC, and data connections (lanes) for gradients and weights if a server offers them.

    `transport` is one of `paramserver.worker.environment.TRANSPORTS`, and defaults to the setting in the environment.
    Without `certificates`, connections are unencrypted.
    """

    def __init__(self, transport: str | None = None, certificates: Certificates | None = None) -> None:
        # Keep gRPC quiet, because the client's own errors already explain failed handshakes. gRPC reads this variable
        # when the first channel opens.
        os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
        self._certificates = certificates
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._lanes = transport_from_environment(transport) == AUTO
        self._unreachable = UnreachableLanePorts()
        self._pull_lanes = PullLanes(self._unreachable, certificates)
        self.metadata: Callable[[], Metadata] = tuple

    async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        multicallable = self._channel(address).unary_unary(
            method.path,
            request_serializer=_serialize,
            response_deserializer=method.response.FromString,
        )
        try:
            return await multicallable(request, timeout=timeout_s, metadata=self.metadata())
        except grpc.aio.AioRpcError as error:
            # A TLS problem is fatal only during discovery. Once the cluster is known, other servers may work.
            if method is Method.DESCRIBE_CLUSTER and tls_problems.may_explain(error.details() or ""):
                problem = await asyncio.to_thread(tls_problems.diagnose, address, self._certificates)
                if problem is not None:
                    raise problem from None
            raise refusal_of(error) from None

    def push(self, address: str, method: PushMethod) -> GrpcStream:
        # `wire.runs` encodes and decodes the frames, so gRPC handles only bytes.
        stream: Any = self._channel(address).stream_stream(Method(method).path)(metadata=self.metadata())
        call = GrpcStream(stream, connected=lambda: self.reachable(address))
        if self._lanes and address not in self._unreachable:
            call.lane_port = LanePort(address, self._unreachable, self._certificates)
        return call

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
        name = READS[request.DESCRIPTOR.name].path
        method: Any = self._channel(address).unary_stream(name, request_serializer=_serialize)

        def ask(lane: int, key: bytes) -> GrpcStream:
            request.lane, request.lane_key = lane, key
            return GrpcStream(method(request, timeout=timeout_s, metadata=self.metadata()))

        if request.lane and self._lanes and address not in self._unreachable:
            async with contextlib.aclosing(self._pull_lanes.frames(address, ask)) as frames:
                async for frame in frames:
                    yield frame
            return
        call = ask(0, b"")
        try:
            while (data := await call.read()) is not None:
                yield decode_block(data)
        finally:
            call.cancel()

    async def prepare_lookups(self, address: str, model: pb.PreparedModel) -> PreparedConnection | None:
        stream: Any = self._channel(address).stream_stream(Method.PREPARE_LOOKUPS.path)(metadata=self.metadata())
        connect = partial(opened, address, unreachable=self._unreachable, certificates=self._certificates)
        uses_lane = self._lanes and address not in self._unreachable
        return await open_connection(address, GrpcStream(stream), model, connect if uses_lane else None)

    async def announcements(self, address: str, request: Any) -> AsyncGenerator[Any]:
        call = self._channel(address).unary_stream(
            Method.ANNOUNCEMENTS.path,
            request_serializer=_serialize,
            response_deserializer=pb.Announcement.FromString,
        )(request, metadata=self.metadata())
        try:
            async for message in call:
                yield message
        except grpc.aio.AioRpcError as error:
            raise refusal_of(error) from None
        finally:
            call.cancel()

    def hosts(self, addresses: Sequence[str]) -> list[str]:
        return hosts.expanded(addresses)

    def reachable(self, address: str) -> bool:
        channel = self._channels.get(address)
        return channel is not None and channel.get_state() is grpc.ChannelConnectivity.READY

    async def close(self) -> None:
        await self._pull_lanes.close()
        channels, self._channels = list(self._channels.values()), {}
        for channel in channels:
            await channel.close()

    def _channel(self, address: str) -> grpc.aio.Channel:
        channel = self._channels.get(address)
        if channel is None:
            channel = self._channels[address] = open_async_channel(address, OPTIONS, self._certificates)
        return channel


class GrpcStream:
    """A grpc.aio call whose messages are bytes. It implements `paramserver.worker.transport.network.PushCall`."""

    lane_port: LanePort | None = None
    run_bytes = 512 << 10
    """A leader sees a message only when all of it has arrived, so longer runs would leave a slow link idle."""

    def __init__(self, call: Any, connected: Callable[[], bool] = lambda: True) -> None:
        self._call = call
        self._connected = connected
        if hasattr(call, "_cython_call"):
            call._cython_call = _TrueStatus(call._cython_call)

    def cancel(self) -> None:
        self._call.cancel()

    async def write(self, data: bytes) -> None:
        try:
            await self._call.write(data)
        except grpc.aio.AioRpcError, asyncio.InvalidStateError, grpc.aio.UsageError:
            raise StreamEnded from None

    async def read(self) -> bytes | None:
        try:
            data = await self._call.read()
        except grpc.aio.AioRpcError as error:
            refusal = refusal_of(error)
            if not self._connected():
                refusal.retry_after_ms = max(refusal.retry_after_ms, DISCONNECTED_MS)
            raise refusal from None
        return None if data is grpc.aio.EOF else data

    def on_end(self, told: Callable[[], None]) -> None:
        self._call.add_done_callback(lambda _: told())


class _TrueStatus:
    """Wraps the internal object of a grpc.aio call to preserve the server's status.

    If the client writes to a stream that the server has just ended, grpc.aio sets the status to INTERNAL. The server's
    own status is about to arrive, and INTERNAL would hide that status and its retry delay. This wrapper therefore
    ignores INTERNAL.
    """

    __slots__ = ("_call",)

    def __init__(self, call: Any) -> None:
        self._call = call

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    def set_internal_error(self, _: str) -> None:
        pass


def refusal_of(error: grpc.aio.AioRpcError) -> Refusal:
    """Return the server's refusal, or build one from the gRPC status if the server sent no details."""
    detail = next((value for key, value in error.trailing_metadata() or () if key == ERROR_METADATA_KEY), None)
    return Refusal.from_detail(
        error.code().name, error.details() or error.code().name, detail if isinstance(detail, bytes) else None
    )


def _serialize(message: Any) -> bytes:
    data: bytes = message.SerializeToString()
    return data
