"""Computes the cluster time, the median of the nodes' wall clocks, which decides when access tokens expire.

Each node polls the clocks of the others. Between polls, it estimates each of those clocks by adding the time that has
passed on its own monotonic clock. If a node goes down, the estimate of its clock therefore keeps running and still
counts.

A minority of wrong clocks cannot move the cluster time outside the range of the correct clocks. For example, if three
nodes read 12:00:00, 12:00:01 and 18:00:00, the cluster time is 12:00:01.

This module runs on the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
import time
from collections.abc import Callable, Collection, Iterator
from datetime import timedelta
from statistics import median_low
from typing import Any

import grpc
import grpc.aio

READ_CLOCK = "/paramserver.v1.Security/ReadClock"
"""The gRPC method that takes an empty request and returns the node's Unix time in the `READING` format."""
READING = struct.Struct("!d")
POLL_S = 5.0
FIRST_POLL_S = 0.2
"""The polling interval until a majority of the nodes has responded."""
TIMEOUT_S = 2.0
SKEW_S_MAX = 60.0
"""A node raises an alarm if its clock differs from the cluster time by more than this."""


def local_s() -> float:
    return time.time()  # Look the function up on each call, because fault injection replaces it.


class ClusterClock:
    """The cluster time. It equals the local clock until `follow` is called."""

    def __init__(self, local: Callable[[], float] = local_s, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._local = local
        self._monotonic = monotonic
        self._peers: Callable[[], Collection[str]] = tuple
        self._offsets: dict[str, float] = {}
        """For each address, that node's clock minus this node's monotonic clock."""

    def now_s(self) -> float:
        """Return the cluster time as Unix time.

        With an even number of clocks this is the lower median, so a token expires only when a majority agrees.
        """
        return median_low([self._local(), *self._readings()])

    @property
    def settled(self) -> bool:
        """Whether a majority of the nodes, including this one, has responded since this server started."""
        peers = self._peers()
        return 2 * (1 + sum(address in self._offsets for address in peers)) > 1 + len(peers)

    def alarms(self) -> Iterator[str]:
        local, others = self._local(), self._readings()
        # With only two clocks, either may be wrong, so both nodes report the difference.
        skew_s = local - (others[0] if len(others) == 1 else median_low([local, *others]))
        if abs(skew_s) > SKEW_S_MAX:
            yield (
                f"this node's clock is {timedelta(minutes=round(abs(skew_s) / 60))} "
                f"{'ahead of' if skew_s > 0 else 'behind'} the other nodes, so it may reject valid certificates: "
                "synchronize the clocks (NTP)"
            )

    def reading(self) -> bytes:
        """Return the response to `READ_CLOCK`."""
        return READING.pack(self._local())

    def follow(
        self, peers: Callable[[], Collection[str]], open_channel: Callable[[str], grpc.aio.Channel]
    ) -> asyncio.Task[None]:
        """Poll the addresses that `peers` returns, until the returned task is cancelled."""
        self._peers = peers
        return asyncio.create_task(self._poll(open_channel), name="cluster clock")

    def _readings(self) -> list[float]:
        now_s = self._monotonic()
        return [now_s + self._offsets[address] for address in self._peers() if address in self._offsets]

    async def _poll(self, open_channel: Callable[[str], grpc.aio.Channel]) -> None:
        channels: dict[str, grpc.aio.Channel] = {}
        try:
            while True:
                peers = set(self._peers())
                for address in channels.keys() - peers:
                    self._offsets.pop(address, None)
                    await channels.pop(address).close()
                channels |= {address: open_channel(address) for address in peers - channels.keys()}
                await asyncio.gather(*(self._read(address, channel) for address, channel in channels.items()))
                await asyncio.sleep(POLL_S if self.settled else FIRST_POLL_S)
        finally:
            for channel in channels.values():
                await channel.close()

    async def _read(self, address: str, channel: grpc.aio.Channel) -> None:
        call: Any = channel.unary_unary(READ_CLOCK)
        with contextlib.suppress(grpc.aio.AioRpcError):
            (reading_s,) = READING.unpack(await call(b"", timeout=TIMEOUT_S))
            self._offsets[address] = reading_s - self._monotonic()
