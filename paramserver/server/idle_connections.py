"""Closes the idle connections of any host that has more than its share of connections.

gRPC accepts every connection and does not report it until a call arrives. This module therefore asks the kernel for the
list of connections. It does so only when enough files are open that a host could exceed its share. Clients are
identified by host, because tokens and certificates are visible only in calls.

A connection is closed only if it was idle in two consecutive checks. A host within its share loses no connections.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable

from paramserver.server.calls.connections import Connection, connections, descriptors, sever
from paramserver.server.observe.counters import Counters

log = logging.getLogger("paramserver")

LOOK_S = 5.0
"""The interval between checks. On a busy machine, a new connection can take seconds to make its first call."""


class IdleConnections:
    """Checks the connections to `port`, of which each host may have `share`.

    `served` returns the connections that have a call in progress.
    """

    def __init__(self, *, port: int, share: int, served: Callable[[], set[Connection]], counters: Counters) -> None:
        self._port = port
        self._share = share
        self._served = served
        self._counters = counters
        self._idle: set[Connection] = set()
        """The connections that were idle at the last check."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            if len(descriptors()) > self._share:
                await self.check_connections()
            else:
                self._idle.clear()

    async def check_connections(self) -> None:
        # Listing thousands of connections on the event loop would delay votes, so it runs on a thread.
        found = await asyncio.to_thread(connections, self._port)
        idle = found - self._served()
        still, surplus = idle & self._idle, set[Connection]()
        for host, count in Counter(host for host, _ in found).items():
            surplus.update(sorted(one for one in still if one[0] == host)[: max(0, count - self._share)])
        if surplus:
            self._counters.add("refused_idle_connection", await asyncio.to_thread(sever, surplus))
            hosts = ", ".join(sorted({host for host, _ in surplus}))
            log.warning("closed idle connections of hosts with more than %d: %s", self._share, hosts)
        self._idle = idle - surplus
