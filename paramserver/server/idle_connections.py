"""Closes connections on which nothing is asked, where one host has more connections than its share.

gRPC takes every connection and tells of none before a call comes on it, so the kernel is asked, and only while so many
files are open that a host may have too many. Invariants: a connection is closed only if no call was served on it for a
whole look; hosts within their share lose none. Must not know: tokens and certificates, which come with a call.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable

from paramserver.server.observe.counters import Counters
from paramserver.server.rpc.connections import Connection, connections, descriptors, sever

log = logging.getLogger("paramserver")

LOOK_S = 5.0
"""On a busy machine it takes seconds from a new connection to its first call."""


class IdleConnections:
    """`port`: where clients connect. `share`: connections that a host may have. `served`: those on which a call is
    served now."""

    def __init__(self, *, port: int, share: int, served: Callable[[], set[Connection]], counters: Counters) -> None:
        self._port = port
        self._share = share
        self._served = served
        self._counters = counters
        self._idle: set[Connection] = set()
        """At the last look."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            if len(descriptors()) > self._share:
                await self.look()
            else:
                self._idle.clear()

    async def look(self) -> None:
        # On a thread: with thousands of them it takes longer than votes should wait.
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
