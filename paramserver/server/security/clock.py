"""The cluster time: the median of the nodes' wall clocks. Access tokens expire by it.

Each node polls the clocks of the others and advances their readings with its own monotonic clock, so the reading of a
node that is down still counts. Invariant: the clocks of a minority cannot move the cluster time outside the range of
the other clocks. On the event loop. Must not know: tokens.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import Callable, Collection, Iterator
from datetime import timedelta
from statistics import median_low
from typing import Any

import grpc
import grpc.aio

READ_CLOCK = "/paramserver.v1.Security/ReadClock"
"""Takes an empty request, and returns the node's Unix time as `READING`."""
READING = struct.Struct("!d")
POLL_S = 5.0
FIRST_POLL_S = 0.2
"""The interval until a majority has responded."""
TIMEOUT_S = 2.0
SKEW_S_MAX = 60.0
"""A larger difference from the cluster time raises an alarm."""


def local_s() -> float:
    return time.time()  # looked up for each call, because fault injection replaces it


class ClusterClock:
    """Without `follow`, this is the local clock."""

    def __init__(self, local: Callable[[], float] = local_s, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._local = local
        self._monotonic = monotonic
        self._peers: Callable[[], Collection[str]] = tuple
        self._offsets: dict[str, float | None] = {}
        """Address -> that node's clock minus our monotonic clock. None: an older version, which does not report it."""

    def now_s(self) -> float:
        """Unix time. Of two clocks the earlier one counts, so a token expires only when a majority agrees."""
        return median_low([self._local(), *self._readings()])

    @property
    def settled(self) -> bool:
        """Whether a majority of the nodes, including this one, has responded since this server started."""
        peers = self._peers()
        return 2 * (1 + sum(address in self._offsets for address in peers)) > 1 + len(peers)

    def alarms(self) -> Iterator[str]:
        local, others = self._local(), self._readings()
        # Of two clocks either may be wrong, so both nodes report the difference.
        skew_s = local - (others[0] if len(others) == 1 else median_low([local, *others]))
        if abs(skew_s) > SKEW_S_MAX:
            yield (
                f"this node's clock is {timedelta(minutes=round(abs(skew_s) / 60))} "
                f"{'ahead of' if skew_s > 0 else 'behind'} the other nodes, so it may reject valid certificates: "
                "synchronize the clocks (NTP)"
            )

    def reading(self) -> bytes:
        """The response to `READ_CLOCK`."""
        return READING.pack(self._local())

    def follow(
        self, peers: Callable[[], Collection[str]], open_channel: Callable[[str], grpc.aio.Channel]
    ) -> asyncio.Task[None]:
        """Poll the addresses that `peers` returns, until the returned task is cancelled."""
        self._peers = peers
        return asyncio.create_task(self._poll(open_channel), name="cluster clock")

    def _readings(self) -> list[float]:
        now_s = self._monotonic()
        return [now_s + offset for address in self._peers() if (offset := self._offsets.get(address)) is not None]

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
        try:
            (reading_s,) = READING.unpack(await call(b"", timeout=TIMEOUT_S))
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                self._offsets[address] = None
        else:
            self._offsets[address] = reading_s - self._monotonic()
