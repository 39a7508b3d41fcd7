"""Wraps the client's network so that calls reach only the servers of one cluster.

While a client is open, a server of another cluster may take over one of the addresses. Every call therefore carries the
cluster's identity, and such a "foreign" server rejects it with WRONG_CLUSTER.

A foreign server counts as unreachable for a while, so that callers try other replicas. Callers see WRONG_CLUSTER only
if all the cluster's addresses have become foreign.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Any

from paramserver.common.errors import Reason, Refusal
from paramserver.wire.frames import BlockFrame
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.transport.network import Method, Network, PreparesLookups, PushCall, PushMethod

LOOK_AGAIN_MS = 3000
"""The delay before the client retries the announcement stream of a foreign server."""
FOREIGN_S = 2 * LOOK_AGAIN_MS / 1000
"""How long a server counts as foreign after it has reported WRONG_CLUSTER.

During this time, the client opens only the announcement stream to that server. On that stream, a server announces group
leaders. The client retries the stream before the time is up, and so learns whether the server is still foreign.
"""


@dataclass(frozen=True, slots=True)
class _Foreign:
    until_s: float
    refusal: Refusal


class ClusterNetwork:
    """Implements `paramserver.worker.transport.network.Network` on top of another network, for one cluster."""

    def __init__(self, network: Network, cluster: Cluster) -> None:
        self._network = network
        self._cluster = cluster
        self._foreign: dict[str, _Foreign] = {}
        self.metadata = network.metadata = cluster.metadata

    async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        self._check(address)
        try:
            return await self._network.call(address, method, request, timeout_s)
        except Refusal as refusal:
            raise self._judged(address, refusal) from None

    def push(self, address: str, method: PushMethod) -> PushCall:
        self._check(address)
        return _Call(self._network.push(address, method), self, address)

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
        self._check(address)
        frames = self._network.pull(address, request, timeout_s)
        try:
            async for frame in frames:
                yield frame
        except Refusal as refusal:
            raise self._judged(address, refusal) from None
        finally:
            await frames.aclose()

    async def prepare_lookups(self, address: str, model: Any) -> Any:
        if not isinstance(self._network, PreparesLookups) or self._foreign_at(address):
            return None
        return await self._network.prepare_lookups(address, model)

    async def announcements(self, address: str, request: Any) -> AsyncGenerator[Any]:
        """Yield the server's announcements.

        Unlike other calls, this call is also made to a foreign server. That is how the client detects that the address
        belongs to its own cluster again.
        """
        news = self._network.announcements(address, request)
        try:
            async for one in news:
                self._foreign.pop(address, None)
                yield one
        except Refusal as refusal:
            judged = self._judged(address, refusal)
            if refusal.reason is Reason.WRONG_CLUSTER:
                judged.retry_after_ms = LOOK_AGAIN_MS
            raise judged from None
        finally:
            await news.aclose()

    def reachable(self, address: str) -> bool:
        return self._foreign_at(address) is None and self._network.reachable(address)

    async def close(self) -> None:
        await self._network.close()

    # --- servers of other clusters

    def _foreign_at(self, address: str) -> _Foreign | None:
        found = self._foreign.get(address)
        if found is not None and found.until_s <= asyncio.get_running_loop().time():
            del self._foreign[address]
            return None
        return found

    def _check(self, address: str) -> None:
        found = self._foreign_at(address)
        if found is not None:
            raise self._elsewhere(address, found.refusal)

    def _judged(self, address: str, refusal: Refusal) -> Refusal:
        """Return the `Refusal` to raise to the caller, and mark the server as foreign if it reported WRONG_CLUSTER."""
        if refusal.reason is not Reason.WRONG_CLUSTER:
            return refusal
        self._foreign[address] = _Foreign(asyncio.get_running_loop().time() + FOREIGN_S, refusal)
        return self._elsewhere(address, refusal)

    def _elsewhere(self, address: str, refusal: Refusal) -> Refusal:
        """Return a retryable `Refusal`, so that the caller tries another server.

        If all servers are foreign, return `refusal` unchanged.
        """
        own = [node.address for node in self._cluster.nodes.values() if self._foreign_at(node.address) is None]
        if not own:
            return refusal
        return Refusal(Reason.NOT_READY, f"{address} is temporarily skipped: {refusal.message}")


class _Call:
    """A `PushCall` that passes the errors of `read` through `ClusterNetwork`."""

    def __init__(self, call: PushCall, network: ClusterNetwork, address: str) -> None:
        self._call = call
        self._network = network
        self._address = address
        self.lane_port, self.write, self.cancel = call.lane_port, call.write, call.cancel

    @property
    def run_bytes(self) -> int:
        return self._call.run_bytes

    async def read(self) -> bytes | None:
        try:
            return await self._call.read()
        except Refusal as refusal:
            raise self._network._judged(self._address, refusal) from None
