"""What a server does about the files and sockets that it may have open at most.

Owns the alarm, and the closing of connections that nobody uses while there is no descriptor left: a connection that is
refused comes again, a log that cannot be written does not. Invariant: only connections are closed on which no call was
served for a whole look. Must not know: what the log or a peer needs them for (`paramserver.consensus.descriptors`).
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from paramserver.consensus.descriptors import RESERVE, limit, raise_limit
from paramserver.server.rpc.connections import Connection, connections, sever

log = logging.getLogger("paramserver")

LOOK_S = 0.5
TOLD_S = 10.0
"""The alarm stays so much longer: whoever asks for it needs a connection, too."""
RESERVED = 32
"""Held for the log, for snapshots and for other nodes."""
OWN = 96
"""What a node has open itself, the reserve included; the rest is for clients."""
REPAIR = "raise the limit (ulimit -n, or LimitNOFILE= in a systemd unit), or connect fewer clients"


def begin(connections_max: int) -> None:
    """Have this process open as many files as it may, and say so if these are few."""
    allowed = raise_limit()
    RESERVE.keep(min(RESERVED, allowed // 8))
    if allowed < connections_max + OWN:
        log.warning(
            "the hard limit of %d open files allows only %d client connections instead of %d; raise it with ulimit "
            "-Hn, or LimitNOFILE= in a systemd unit",
            allowed,
            for_clients(connections_max),
            connections_max,
        )


def for_clients(connections_max: int) -> int:
    """How many of their connections can be served."""
    return min(connections_max, max(limit() - OWN, limit() // 4, 1))


def for_lanes(streams_max: int) -> int:
    """How many data connections can be served. Further streams use their client's gRPC connection."""
    return min(streams_max, max(limit() // 2, 1))


class OpenFiles:
    """`port`: where clients connect. `served`: connections on which a call is served now."""

    def __init__(self, *, node: int, port: int, served: Callable[[], set[Connection]]) -> None:
        self._node = node
        self._port = port
        self._served = served
        self._idle: set[Connection] = set()
        """At the last look."""
        self._used_up = False
        self._told_until_s = 0.0

    def alarms(self) -> list[str]:
        return [self._text()] if time.monotonic() < self._told_until_s else []

    async def run(self) -> None:
        while True:
            self.look()
            await asyncio.sleep(LOOK_S)

    def look(self) -> None:
        before, self._used_up = self._used_up, RESERVE.used_up()
        if not self._used_up:
            self._idle.clear()
            if before:
                log.warning("node %d can open files again", self._node)
            return
        self._told_until_s = time.monotonic() + TOLD_S
        if not before:
            log.error("%s", self._text())
        idle = connections(self._port) - self._served()
        closed = sever(idle & self._idle)
        if closed:
            log.warning("closed %d unused connections", closed)
        self._idle = idle

    def _text(self) -> str:
        return (
            f"node {self._node} has reached its limit of {limit()} open files: the log continues with reserved "
            f"descriptors, new connections wait, and unused ones are closed; {REPAIR}"
        )
