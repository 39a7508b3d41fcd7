"""Simulates rollbacks when several processes each publish one part of every version.

One process decides to roll back. The other processes learn of it later, and until then they keep publishing parts that
are based on the abandoned version. A reader must never get a version that mixes parts from before and after a rollback
(P1 whole-versions). To check this, each part records how many rollbacks its process has followed. The general checks
are in `publishing.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import numpy as np

from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.report import Report
from paramserver.errors import FailedPrecondition, Gone, NotFound, RankTaken
from paramserver.lab.simulation.system import draw_system_case, run_load
from paramserver.model.spec import NonFinite
from paramserver.server.catalogue.state import ModelRecord
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.publish.contents import packed
from paramserver.worker.publish.parts import PartPublishing
from paramserver.worker.publish.publishing import Retention
from paramserver.worker.publish.subscriber import Weights
from paramserver.worker.transport.refusals import LeaseGone
from tests.simulation.publishing import (
    AGAIN_MS,
    NAME,
    PAUSE_MS,
    ROLLBACK_PERCENT,
    TIMEOUT_S,
    PublishingLoad,
    SimulatedClient,
)

PARTS = 2
DEAF_PERCENT = 60
"""The percentage of versions that a process publishes without first checking for a rollback."""


class PartsLoad(PublishingLoad):
    def __init__(self, *, seed: int, load_ms: int) -> None:
        super().__init__(seed=seed, load_ms=load_ms)
        self.decisions: list[int] = []
        """The target version of each rollback, in order."""
        self.parts: list[_Part] = []

    def publishers(self) -> Sequence[SimulatedClient]:
        self.parts = [_Part(self, at) for at in range(PARTS)]
        return self.parts

    def check_decided(self, model: ModelRecord, went_on: bool) -> None:
        """Skip this check. Here, the published version holds only a list of parts and no weights. The readers check the
        contents of the parts.
        """

    def check_read(self, weights: Weights) -> None:
        found = {tuple(weights[f"made{part}"].tolist()) for part in range(PARTS)}
        if len(found) != 1 or found.pop()[1] != weights.version:
            made = [weights[f"made{part}"].tolist() for part in range(PARTS)]
            raise Violated(f"version {weights.version} is mixed: its parts are of (rollbacks, version) {made}")


class _Part(SimulatedClient):
    """The process that publishes one part. After a restart it recomputes the same weights."""

    def __init__(self, load: PartsLoad, number: int) -> None:
        super().__init__(load, f"publisher {number}")
        self._parts_load = load
        self._number = number
        self.followed = 0
        """The number of rollback decisions that this process has followed."""
        self._version = 0

    async def work(self, to: PublishingContext) -> None:
        counts = self.load.cluster.counts
        while True:
            publishing = PartPublishing(to, NAME, Retention(delta_from=0), self._number, PARTS)
            try:
                await publishing.open()
                self._version = self.load.heads[-1][1] if self.load.heads else 0
                await self._go_back(publishing)
                while True:
                    await self.await_turn()
                    await self._step(publishing)
            except RankTaken, NotFound, LeaseGone:  # A call takes an expired lease again only once.
                counts["publishers refused"] += 1
            await publishing.close()
            await self.pause(AGAIN_MS)

    async def _step(self, publishing: PartPublishing) -> None:
        load, counts = self._parts_load, self.load.cluster.counts
        if self.random.randrange(100) >= DEAF_PERCENT:
            await self._go_back(publishing)
        settled = load.goal is None and all(part.followed == len(load.decisions) for part in load.parts)
        if settled and load.heads and self.random.randrange(100) < ROLLBACK_PERCENT:
            load.decisions.append(load.heads[-2:][0][1])
            await self._go_back(publishing)
        version = self._version + 1
        made = {f"made{self._number}": np.array([self.followed, version]), f"w{self._number}": np.full(900, version)}
        try:
            async with asyncio.timeout(TIMEOUT_S):
                published = await publishing.publish(lambda last: packed(made, None, NonFinite.REJECT, last), version)
        except TimeoutError:
            counts["publishing given up"] += 1
        except RankTaken:
            raise
        except FailedPrecondition as refused:
            counts["versions refused"] += 1
            load.cluster.trace.add(self.name, f"is refused: {refused.cause}")
            await self._go_back(publishing, again=True)
        else:
            self._version = version
            load.newest = max(load.newest, (published.epoch, published.version))
            counts["versions published"] += 1

    async def _go_back(self, publishing: PartPublishing, *, again: bool = False) -> None:
        """Roll back to the target of the latest rollback decision, if this process has not done so yet.

        With `again`, roll back even if this process has already followed that decision. The caller sets `again` after a
        rejected publish. The cause of the rejection may be that another process followed the same decision later.
        """
        load, counts = self._parts_load, self.load.cluster.counts
        while load.decisions and (again or self.followed < len(load.decisions)):
            number, to = len(load.decisions), load.decisions[-1]
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    await publishing.roll_back(to)
            except TimeoutError:
                counts["rollbacks given up"] += 1
            except Gone:
                load.decisions[-1] = load.heads[-1][1]
                await self.pause(PAUSE_MS)
            else:
                self.followed, self._version, again = number, to, False
                counts["versions rolled back"] += 1


def run_parts_seed(seed: int) -> Report:
    """Bootstrap a cluster, then train, publish in parts and read under faults."""
    case = draw_system_case(seed)
    return run_load(case, PartsLoad(seed=seed, load_ms=case.options.load_ms))
