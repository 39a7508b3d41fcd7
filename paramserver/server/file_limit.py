"""Keeps a server working when it reaches its limit of open files and sockets.

When no file descriptor is left, the server raises an alarm and closes idle connections. Closing connections is the
safer choice: a client can reconnect, but if a write to the write-ahead log fails, it cannot be retried. A connection is
closed only if it was idle in two consecutive checks. `paramserver.consensus.descriptors` reserves descriptors for the
log and for peers.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from paramserver.consensus.descriptors import RESERVE, limit, raise_limit
from paramserver.server.calls.connections import Connection, connections, sever

log = logging.getLogger("paramserver")

LOOK_S = 0.5
TOLD_S = 10.0
"""How long the alarm stays after the shortage ends. Operators see the alarm through a status request, which needs a
descriptor too. Such a request may not get through until the shortage has ended.
"""
RESERVED = 32
"""The descriptors that are reserved for the log, snapshots and other nodes."""
OWN = 96
"""The descriptors that a node needs for itself, including the reserve. Clients can use the rest."""
REPAIR = "raise the limit (ulimit -n, or LimitNOFILE= in a systemd unit) and restart it, or connect fewer clients"


def begin(connections_max: int) -> None:
    """Raise this process's limit of open files as far as possible, and warn if it is still too low."""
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
    """Return how many client connections the limit allows."""
    return min(connections_max, max(limit() - OWN, limit() // 4, 1))


def for_lanes(streams_max: int) -> int:
    """Return how many data connections the limit allows. Further streams use their client's gRPC connection."""
    return min(streams_max, max(limit() // 2, 1))


class OpenFiles:
    """Watches for a shortage of descriptors.

    `port` is the port for clients. `served` returns the connections that have a call in progress.
    """

    def __init__(self, *, node: int, port: int, served: Callable[[], set[Connection]]) -> None:
        self._node = node
        self._port = port
        self._served = served
        self._idle: set[Connection] = set()
        """The connections that were idle at the last check."""
        self._used_up = False
        self._told_until_s = 0.0

    def alarms(self) -> list[str]:
        return [self._text()] if time.monotonic() < self._told_until_s else []

    async def run(self) -> None:
        while True:
            self.check_descriptors()
            await asyncio.sleep(LOOK_S)

    def check_descriptors(self) -> None:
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
