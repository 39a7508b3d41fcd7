"""Opens data connections (lanes), and remembers the servers whose lane ports are unreachable.

The client uses gRPC for such a server for a while. This code runs on the client's event loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from typing import NamedTuple

from paramserver.net import lanes
from paramserver.net.tls import Certificates

log = logging.getLogger("paramserver")

CONNECT_S = 1.0
"""The timeout for opening a lane. If a firewall drops the packets, each attempt wastes this much time. After repeated
failures, the client makes only one attempt per AVOID_S.
"""
AVOID_S = 300.0
AVOID_FIRST_S = 5.0
"""How long lanes to a server are avoided after the first failure, which may be only a lost packet or a crash. After
further failures, they are avoided for AVOID_S.
"""
BREAKS_MAX = 3
"""A port counts as unreachable after this many consecutive lanes have broken before carrying a block."""
END_S = 1.0
"""After a lane ends, how long to wait for the gRPC call to report the reason."""


class UnreachableLanePorts:
    """The servers whose lane ports are currently unreachable. All streams of a client share one instance."""

    def __init__(self) -> None:
        self._until_s: dict[str, float] = {}
        self._breaks: Counter[str] = Counter()
        self._said: set[str] = set()

    def __contains__(self, address: str) -> bool:
        return time.monotonic() < self._until_s.get(address, 0.0)

    def add(self, address: str, port: int, problem: Exception) -> None:
        self._say_once(
            address,
            f"no connection to port {port} of {address} ({str(problem) or type(problem).__name__})",
            "open the port (paramserver server --lane-listen sets it)",
        )
        if address not in self:
            self._until_s[address] = time.monotonic() + (AVOID_S if address in self._until_s else AVOID_FIRST_S)

    def broke(self, address: str, port: int) -> None:
        """Record that a lane ended before it carried a block."""
        self._breaks[address] += 1
        if self._breaks[address] >= BREAKS_MAX:
            self.add(address, port, lanes.LaneBroken("connections keep breaking before they carry a block"))

    def carried(self, address: str) -> None:
        """Record that a lane carried a block, which resets the count of failures."""
        del self._breaks[address]
        if address not in self:
            self._until_s.pop(address, None)

    def none_offered(self, address: str) -> None:
        cause = f"{address} offers no data connection, because it has reached its limit"
        self._say_once(address, cause, "raise the server's --streams-max or its limit of open files")

    def _say_once(self, address: str, cause: str, remedy: str) -> None:
        if address not in self._said:
            self._said.add(address)
            log.warning(
                "%s: gradients and weights go over gRPC, which is slower; %s, or set transport='grpc' to accept this",
                cause,
                remedy,
            )


class LanePort(NamedTuple):
    """What a stream needs to open a lane to the server at `address`. Without `certificates`, it is unencrypted."""

    address: str
    unreachable: UnreachableLanePorts
    certificates: Certificates | None


async def opened(
    address: str, offer: lanes.LaneOffer, unreachable: UnreachableLanePorts, certificates: Certificates | None
) -> lanes.Lane | None:
    """Open the lane that the server offers. If that fails, add the server to `unreachable` and return None."""
    host = address.rpartition(":")[0].strip("[]")
    opening = asyncio.ensure_future(
        asyncio.to_thread(lanes.connect, host, offer, timeout_s=CONNECT_S, certificates=certificates)
    )
    try:
        await asyncio.wait([opening])
        return opening.result()
    except OSError as error:
        unreachable.add(address, offer.port, error)
        return None
    except asyncio.CancelledError:
        opening.add_done_callback(_close)
        raise


def _close(opening: asyncio.Future[lanes.Lane]) -> None:
    """Close a lane that finished opening after its caller was cancelled."""
    if not opening.cancelled() and opening.exception() is None:
        opening.result().close()
