"""Unary calls to other servers, over one channel for each address.

Invariant: at most CHANNELS_MAX channels are open. Must not know: what is called, or why.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias, TypeVar

import grpc.aio
from google.protobuf.message import Message

from paramserver.common.errors import ERROR_METADATA_KEY, Refusal
from paramserver.net.channels import Options, open_async_channel
from paramserver.net.identity import Metadata

CHANNELS_MAX = 256
CHANNEL_OPTIONS = (("grpc.use_local_subchannel_pool", 1),)

Answer = TypeVar("Answer", bound=Message)
OpenChannel: TypeAlias = Callable[[str, Options], grpc.aio.Channel]
"""As `open_async_channel`."""


class Channels:
    """One to each address that was asked for; at the bound the one unused for longest is closed. `dial`: addresses that
    are reached at another one (`NodeConfig.dial`)."""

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
    """Unary calls to servers, by address. `named`: metadata with the cluster. `patience`: time-outs are so many times
    longer."""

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
    ) -> Answer:
        """`patient`: wait for a server that has just been started; otherwise a connection that failed before, and is
        still in its back-off, fails again at once. `any_cluster`: do not name our cluster, since the question is which
        one the server belongs to. Raises `Refusal`."""
        call: Any = self._channels.to(address).unary_unary(method)
        metadata = () if any_cluster else self._named()
        timeout_s *= self.patience
        try:
            data = await call(request.SerializeToString(), timeout=timeout_s, wait_for_ready=patient, metadata=metadata)
            return answer.FromString(data)
        except grpc.aio.AioRpcError as error:
            raise refusal_of(error) from None

    async def close(self) -> None:
        await self._channels.close()


def refusal_of(error: grpc.aio.AioRpcError) -> Refusal:
    """What another node said, or that it did not answer."""
    detail = next((value for key, value in error.trailing_metadata() or () if key == ERROR_METADATA_KEY), None)
    raw = detail if isinstance(detail, bytes) else None
    return Refusal.from_detail(error.code().name, error.details() or "", raw)
