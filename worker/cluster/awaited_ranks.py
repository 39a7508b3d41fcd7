"""Asks the servers which ranks a slow call is waiting for, and whether they are alive (S33 live-ranks).

Messages can then name these ranks and their hosts, and a default timeout can wait for them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from paramserver.common import wait_notes
from paramserver.common.errors import Refusal
from paramserver.common.listing import listed
from paramserver.errors import ParameterServerError
from paramserver.model.spec import RANKS_DEFAULT, Mode
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.awaited import awaited
from paramserver.worker.cluster.catalogue import Description
from paramserver.worker.transport.network import Method, Network

log = logging.getLogger("paramserver")

FIRST_S, INTERVAL_S_MAX = 2.0, 16.0
LOG_AFTER_S = 30.0
CALL_S = 2.0
RANKS_AT_ONCE, STAGGER_S = 16, 20.0
"""A server's status response lists every rank. The servers' work would therefore grow quadratically if all ranks asked
about every slow step. In a model with more than 64 ranks, only the lowest RANKS_AT_ONCE ranks ask after FIRST_S. The
others ask STAGGER_S later.
"""


def first_s(rank: int | None, ranks: int) -> float:
    """Return how long the rank waits before its first query."""
    return FIRST_S + (STAGGER_S if ranks > RANKS_DEFAULT and (rank or 0) >= RANKS_AT_ONCE else 0)


class Stragglers(NamedTuple):
    """The ranks that have not pushed `step`."""

    ranks: Collection[int]
    step: int


class AwaitedRanks:
    """Implements `retry.Peers` for the calls of one rank."""

    def __init__(
        self,
        network: Network,
        addresses: Callable[[], Sequence[str]],
        model: Description,
        rank: int | None,
        first_s: float,
        stragglers: Callable[[], Awaitable[Stragglers]],
        check: Callable[[Collection[int], int], Awaitable[None]],
    ) -> None:
        """`stragglers` returns the awaited ranks that the servers do not report. `check` receives all of them."""
        self.first_s, self._stragglers, self._check = first_s, stragglers, check
        self.alive_s = -math.inf
        self.launcher_session: Path | None = None
        """The session file beside which the launcher expects a note about the awaited ranks, if any."""
        self._noted = False
        self.is_idle = True
        """Whether the end of a step needs no call of `stop`."""
        self._network, self._addresses, self._model, self._rank = network, addresses, model, rank
        self._task: asyncio.Task[None] | None = None
        self.text = ""
        """A description such as "waiting for rank 3 (gpu-1-40211)". It is empty unless the servers have named a rank.
        """

    def start(self) -> None:
        """Keep `text` up to date. Call this when a wait has lasted `first_s`."""
        if self._task is None:
            self.text, self.is_idle = "", False
            self._task = asyncio.create_task(self._watch())

    def stop(self, is_done: bool) -> None:
        """End the queries. Unless the step is done, the note remains for the launcher."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        if is_done:
            self._note(())
            self.text, self.is_idle = "", True

    def _note(self, ranks: Collection[int]) -> None:
        if self.launcher_session is not None and (ranks or self._noted):
            wait_notes.write(self.launcher_session, ranks)
            self._noted = bool(ranks)

    async def _watch(self) -> None:
        waited_s, logged, logged_s = self.first_s, "", 0.0
        while True:
            with contextlib.suppress(ParameterServerError, Refusal):
                step = await self._look()
                if self.text and waited_s >= LOG_AFTER_S and (self.text != logged or waited_s >= 2 * logged_s):
                    logged, logged_s = self.text, waited_s
                    log.warning("step %d of %r is %s after %.0f s", step, self._model.spec.name, self.text, waited_s)
            await asyncio.sleep(pause_s := min(waited_s, INTERVAL_S_MAX))
            waited_s += pause_s

    async def _look(self) -> int:
        """Ask once, and return the step for which the ranks are awaited."""
        statuses = await asyncio.gather(*(status_of(self._network, one) for one in self._addresses()))
        found = awaited(statuses).get(self._model.model)
        ranks, step = await self._stragglers() if found is None else (found.clients, found.step)
        models = [one for status in statuses for one in status.models if one.model == self._model.model]
        states = [one for model in models for one in model.ranks if one.rank in ranks]
        clients = {one.rank: one.client for one in states}
        names = (f"rank {rank} ({client or 'not connected yet'})" for rank, client in clients.items())
        self.text = f"waiting for {listed(names, ', ')}" if clients else ""
        self._note(ranks)
        others = clients.keys() - {self._rank}
        if others - {one.rank for one in states if not one.held}:
            self.alive_s = asyncio.get_running_loop().time()
        if not others and self._model.spec.mode is Mode.FIXED:  # The ranks may wait for each other in different calls.
            others = set(range(self._model.spec.ranks)) - {self._rank}
        await self._check(sorted(others)[:RANKS_AT_ONCE], step)
        return step


async def status_of(network: Network, address: str) -> pb.NodeStatus:
    """Return a server's status, or an empty one if the server does not respond."""
    try:
        status: pb.NodeStatus = await network.call(address, Method.STATUS, pb.StatusRequest(), CALL_S)
    except Refusal:
        return pb.NodeStatus()
    return status
