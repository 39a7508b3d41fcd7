"""Simulates a trainer with several processes that all crash together. Each process publishes one part of every version.

After each crash, a new *run* of the trainer begins. Each run computes different weights, and its processes start at
different moments. The simulation checks that a reader never gets a version whose parts come from different runs (P1
whole-versions).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import numpy as np

from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.report import Report
from paramserver.errors import FailedPrecondition, NotFound, RankTaken
from paramserver.lab.simulation.system import draw_system_case, run_load
from paramserver.model.spec import NonFinite
from paramserver.server.catalogue.state import ModelRecord
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.publish.contents import packed
from paramserver.worker.publish.parts import PartPublishing
from paramserver.worker.publish.publishing import Retention
from paramserver.worker.publish.subscriber import Weights
from paramserver.worker.transport.refusals import LeaseGone
from tests.simulation.publishing import AGAIN_MS, NAME, TIMEOUT_S, PublishingLoad, SimulatedClient

PARTS = 2


class RunsLoad(PublishingLoad):
    def __init__(self, *, seed: int, load_ms: int) -> None:
        super().__init__(seed=seed, load_ms=load_ms)
        self.trainer_run = 0
        self.processes_alive: list[_Part] = []

    def publishers(self) -> Sequence[SimulatedClient]:
        return [_Part(self, at) for at in range(PARTS)]

    def check_decided(self, model: ModelRecord, went_on: bool) -> None:
        """Skip this check. Here, the published version holds only a list of parts and no weights. The readers check the
        contents of the parts.
        """

    def check_read(self, weights: Weights) -> None:
        made = [weights[f"made{part}"][:2].tolist() for part in range(PARTS)]
        if any(one != [made[0][0], weights.version] for one in made):
            raise Violated(f"version {weights.version} is mixed: its parts are of (run, version) {made}")


class _Part(SimulatedClient):
    def __init__(self, load: RunsLoad, number: int) -> None:
        super().__init__(load, f"publisher {number}")
        self._runs = load
        self._number = number

    def start(self) -> None:
        self._runs.processes_alive.append(self)
        super().start()

    def _die(self) -> None:
        if self.load.goal is None:
            self._runs.trainer_run += 1
            while self._runs.processes_alive:
                SimulatedClient._die(self._runs.processes_alive.pop())

    async def work(self, to: PublishingContext) -> None:
        while True:
            publishing = PartPublishing(to, NAME, Retention(delta_from=0), self._number, PARTS)
            try:
                await publishing.open()
                while True:
                    await self.await_turn()
                    await self._step(publishing)
            except RankTaken, NotFound, LeaseGone:  # A call takes an expired lease again only once.
                self.load.cluster.counts["publishers refused"] += 1
            await publishing.close()
            await self.pause(AGAIN_MS)

    async def _step(self, publishing: PartPublishing) -> None:
        load, counts = self._runs, self.load.cluster.counts
        version = load.heads[-1][1] + 1 if load.heads else 1
        made = {f"made{self._number}": np.pad([load.trainer_run, version], (0, 900))}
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
        else:
            load.newest = max(load.newest, (published.epoch, published.version))
            counts["versions published"] += 1


def run_trainer_runs_seed(seed: int) -> Report:
    """Bootstrap, train, and publish in parts from a trainer that restarts, under faults."""
    case = draw_system_case(seed)
    return run_load(case, RunsLoad(seed=seed, load_ms=case.options.load_ms))
