"""Asks the servers which ranks a slow step is waiting for, so that messages can name them and their hosts."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path

from paramserver.common import wait_notes
from paramserver.common.errors import Refusal
from paramserver.common.listing import listed
from paramserver.errors import ParameterServerError
from paramserver.model.spec import RANKS_DEFAULT
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.awaited import awaited
from paramserver.worker.transport.network import Method, Network

log = logging.getLogger("paramserver")

FIRST_S, INTERVAL_S_MAX = 2.0, 16.0
LOG_AFTER_S = 30.0
CALL_S = 2.0
RANKS_AT_ONCE, STAGGER_S = 16, 25.0
"""A server's status response lists every rank. The servers' work would therefore grow quadratically if all ranks asked
about every slow step. In a model with more than 64 ranks, only the lowest RANKS_AT_ONCE ranks ask after FIRST_S. The
others ask STAGGER_S later.
"""


def first_s(rank: int | None, ranks: int) -> float:
    """Return how long the rank waits before its first query."""
    return FIRST_S + (STAGGER_S if ranks > RANKS_DEFAULT and (rank or 0) >= RANKS_AT_ONCE else 0)


class AwaitedRanks:
    def __init__(
        self,
        network: Network,
        addresses: Callable[[], Sequence[str]],
        model: int,
        first_s: float,
        stragglers: Callable[[], Awaitable[Collection[int]]],
    ) -> None:
        """`stragglers` returns the awaited ranks that the servers do not report."""
        self.first_s, self._stragglers = first_s, stragglers
        self.launcher_session: Path | None = None
        """The session file beside which the launcher expects a note about the awaited ranks, if any."""
        self._noted = False
        self.is_idle = True
        """Whether the end of a step needs no call of `stop`."""
        self._network, self._addresses, self._model = network, addresses, model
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
        waited_s, logged = self.first_s, ""
        while True:
            statuses = await asyncio.gather(*(status_of(self._network, one) for one in self._addresses()))
            self.text, found = "", awaited(statuses).get(self._model)
            if found is not None:
                ranks = (f"rank {rank} ({client or 'not connected yet'})" for rank, client in found.clients.items())
                self.text = f"waiting for {listed(ranks, ', ')}"
                if waited_s >= LOG_AFTER_S and self.text != logged:
                    logged = self.text
                    log.warning("step %d of %r is %s after %.0f s", found.step, found.name, self.text, waited_s)
            if self.launcher_session is not None:
                with contextlib.suppress(ParameterServerError):
                    self._note(await self._stragglers() if found is None else found.clients)
            await asyncio.sleep(pause_s := min(waited_s, INTERVAL_S_MAX))
            waited_s += pause_s


async def status_of(network: Network, address: str) -> pb.NodeStatus:
    """Return a server's status, or an empty one if the server does not respond."""
    try:
        status: pb.NodeStatus = await network.call(address, Method.STATUS, pb.StatusRequest(), CALL_S)
    except Refusal:
        return pb.NodeStatus()
    return status
