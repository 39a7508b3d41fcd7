"""Makes unary gRPC calls to other servers, keeping one channel per address and at most CHANNELS_MAX in total."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias, TypeVar

import grpc.aio
from google.protobuf.message import Message

from paramserver.common.errors import ERROR_METADATA_KEY, Refusal
from paramserver.net.channels import Options, open_async_channel
from paramserver.net.identity import ClusterIdentity, Metadata

CHANNELS_MAX = 256
CHANNEL_OPTIONS = (("grpc.use_local_subchannel_pool", 1),)

Answer = TypeVar("Answer", bound=Message)
OpenChannel: TypeAlias = Callable[[str, Options], grpc.aio.Channel]
"""A function that opens a channel, such as `open_async_channel`."""


class Channels:
    """A cache of channels by address. When it is full, the least recently used channel is closed.

    `dial` maps a server's address to a different address to connect to (`NodeConfig.dial`).
    """

    def __init__(self, dial: Mapping[str, str] | None = None, open_channel: OpenChannel = open_async_channel) -> None:
        self._dial = dial or {}
        self._open_channel = open_channel
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._closing: set[asyncio.Task[None]] = set()

    def to(self, address: str) -> grpc.aio.Channel:
        channel = self._channels.pop(address, None)
        if channel is None:
            channel = self._open_channel(self._dial.get(address, address), CHANNEL_OPTIONS)
            if len(self._channels) >= CHANNELS_MAX:
                task = asyncio.create_task(self._channels.pop(next(iter(self._channels))).close(grace=None))
                self._closing.add(task)
                task.add_done_callback(self._closing.discard)
        self._channels[address] = channel
        return channel

    async def close(self) -> None:
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            await channel.close()


class UnaryClient:
    """Calls servers by address. `named` returns the metadata that names the cluster. `patience` scales timeouts."""

    def __init__(
        self,
        dial: Mapping[str, str] | None = None,
        *,
        named: Callable[[], Metadata] = tuple,
        patience: float = 1.0,
        open_channel: OpenChannel = open_async_channel,
    ) -> None:
        self._named = named
        self.patience = patience
        self._channels = Channels(dial, open_channel)
        self._streams: dict[tuple[str, str], Any] = {}
        """The open streams of `exchange` that are not in use, by address and method."""

    async def call(
        self,
        address: str,
        method: str,
        request: Message,
        answer: type[Answer],
        timeout_s: float,
        *,
        patient: bool = False,
        any_cluster: bool = False,
        cluster: ClusterIdentity | None = None,
    ) -> Answer:
        """Call `method` and return its response, or raise `Refusal`.

        With `patient`, wait for a server that is still starting. Otherwise the call fails immediately while the channel
        is backing off after a failed connection. With `any_cluster`, omit the cluster's identity, which lets the caller
        find out which cluster the server belongs to. `cluster` names another cluster than the caller's own.
        """
        call: Any = self._channels.to(address).unary_unary(method)
        metadata = () if any_cluster else cluster.metadata() if cluster else self._named()
        timeout_s *= self.patience
        try:
            data = await call(request.SerializeToString(), timeout=timeout_s, wait_for_ready=patient, metadata=metadata)
            return answer.FromString(data)
        except grpc.aio.AioRpcError as error:
            raise refusal_of(error) from None

    async def exchange(
        self, address: str, method: str, request: Message, answer: type[Answer], timeout_s: float
    ) -> Answer:
        """Like `call`, for a streaming method that responds once to each request. Reusing the stream saves CPU time."""
        stream: Any = self._streams.pop((address, method), None)
        if stream is None or stream.done():
            stream = self._channels.to(address).stream_stream(method)(metadata=self._named())
        data: Any = grpc.aio.EOF
        try:
            async with asyncio.timeout(timeout_s * self.patience):
                await stream.write(request.SerializeToString())
                data = await stream.read()
        except grpc.aio.AioRpcError, asyncio.InvalidStateError, TimeoutError:
            pass
        finally:
            if data is grpc.aio.EOF:
                stream.cancel()  # A late response must never be taken for that of the next request.
        if data is grpc.aio.EOF:
            raise Refusal.from_detail("UNAVAILABLE", f"{address} has not responded on the stream {method}", None)
        self._streams[address, method] = stream
        return answer.FromString(data)

    async def close(self) -> None:
        await self._channels.close()


def is_silence(refusal: Refusal) -> bool:
    """Return whether a call has failed without a response from the other server."""
    return not refusal.has_detail and refusal.code in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED")


def refusal_of(error: grpc.aio.AioRpcError) -> Refusal:
    """Convert a gRPC error into a `Refusal`, with the other node's error details if it sent any."""
    detail = next((value for key, value in error.trailing_metadata() or () if key == ERROR_METADATA_KEY), None)
    raw = detail if isinstance(detail, bytes) else None
    return Refusal.from_detail(error.code().name, error.details() or "", raw)
