"""Simulates a connection between a worker (a rank) and a node.

Each direction delivers in order. When the connection breaks, all messages in flight are lost. Each end is notified
once, after its own delay, and the worker may find out only through a keepalive.

A connection created with `lame=True` may also get a one-way fault, as real data connections can. After a few messages,
one direction either drops everything silently or becomes very slow.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Protocol

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.host import SimulatedHost
from paramserver.consensus.simulation.network import Network
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.schedule import MS, Scheduler

NOTICE_US = (50, 5 * MS)
KEEPALIVE_US = (10_000 * MS, 15_000 * MS)
"""The delay until a client detects a silently broken connection (paramserver/net/channels.py)."""
TRICKLE_US = (5 * MS, 200 * MS)
"""The extra delay per message in a slow direction."""
LAME_AFTER = 20
"""The maximum number of messages that pass before a one-way fault starts."""
LAME_OF = 200
"""A connection with `lame=True` gets a one-way fault with probability `client_loss_permille / LAME_OF`."""
LINES_KEPT = 512
"""When more connections than this are tracked, the broken ones are discarded."""


class Hosts(Protocol):
    """The simulated machines and their network."""

    scheduler: Scheduler
    network: Network
    counts: Counter[str]

    @property
    def nodes(self) -> Mapping[NodeId, SimulatedHost]: ...


class Line:
    def __init__(
        self,
        cluster: Hosts,
        node: SimulatedHost,
        source: random.Random,
        *,
        rank_told: Callable[[], None],
        server_told: Callable[[], None],
        lame: bool = False,
    ) -> None:
        self._cluster = cluster
        self.node = node
        self._random = source
        self._rank_told = rank_told
        self._server_told = server_told
        self._life = node.life
        self._free_us = {"up": 0, "down": 0}
        self.broken = not node.running
        self._lame = ""
        """The direction with a one-way fault, or "" if there is none."""
        self._lame_after = 0
        """The number of messages that still pass before the fault starts."""
        self._dead = False
        if lame and source.randrange(LAME_OF) < cluster.network.profile.client_loss_permille:
            self._lame, self._dead = source.choice(("up", "down")), source.random() < 0.5
            self._lame_after = source.randrange(LAME_AFTER)

    def up(self, what: str, action: Callable[[], None], size: int = 0) -> None:
        """Send a message to the server. `action` runs in the server's process on arrival."""
        self._travel("up", lambda: self.node.later(0, what, self._unless_broken(action)), size)

    def down(self, action: Callable[[], None], size: int = 0) -> None:
        """Send a message to the worker. `action` runs on arrival."""
        self._travel("down", action, size)

    def _unless_broken(self, action: Callable[[], None]) -> Callable[[], None]:
        return lambda: None if self.broken else action()

    def _travel(self, way: str, action: Callable[[], None], size: int) -> None:
        if self.broken:
            return
        profile, scheduler = self._cluster.network.profile, self._cluster.scheduler
        if self._random.randrange(10_000) < profile.client_loss_permille:
            self.break_off()
            return
        delay_us = between(self._random, profile.delay_us)
        ends = (0, self.node.node) if way == "up" else (self.node.node, 0)
        delay_us += self._cluster.network.bandwidth.wait_us(*ends, size)
        if way == self._lame:
            self._lame_after -= 1
            if self._lame_after < 0:
                self._cluster.counts["lane: dead one way" if self._dead else "lane: trickles"] += 1
                if self._dead:
                    return
                delay_us += between(self._random, TRICKLE_US)
        at = max(self._free_us[way], scheduler.now_us + delay_us)
        self._free_us[way] = at
        scheduler.at(at, self._unless_broken(action))

    def break_off(self, *, told: bool = True) -> None:
        """Break the connection. With `told`, the worker notices promptly instead of through a keepalive."""
        if self.broken:
            return
        self.broken = True
        scheduler = self._cluster.scheduler
        scheduler.after(between(self._random, NOTICE_US if told else KEEPALIVE_US), self._rank_told)
        if self.node.life == self._life:
            self.node.later(between(self._random, NOTICE_US), "", self._server_told)

    def close(self) -> None:
        """Close the connection from the worker's side."""
        if not self.broken:
            self.broken = True
            if self.node.life == self._life:
                self.node.later(between(self._random, NOTICE_US), "", self._server_told)

    def node_gone(self, *, told: bool = False) -> None:
        """Break the connection to a process that has exited. Without `told`, the worker may not notice promptly."""
        if self.node.life == self._life:
            self.break_off(told=told or self._random.random() < 0.8)


class Lines:
    """All connections between workers and nodes."""

    def __init__(self) -> None:
        self._lines: list[Line] = []

    def add(self, line: Line) -> None:
        if len(self._lines) > LINES_KEPT:
            self._forget()
        self._lines.append(line)

    def node_gone(self, node: NodeId, *, told: bool = False) -> None:
        for line in self._lines:
            if line.node.node == node:
                line.node_gone(told=told)
        self._forget()

    def node_vanished(self, node: NodeId) -> None:
        """Break the connections to a machine that closes none of them, so that only keepalives notice."""
        for line in self._lines:
            if line.node.node == node:
                line.break_off(told=False)

    def _forget(self) -> None:
        self._lines = [line for line in self._lines if not line.broken]
