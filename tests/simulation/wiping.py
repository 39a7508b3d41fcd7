"""Simulated servers that can be wiped, a job that trains on them, and a script that drives one seed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.cluster import Cluster, SimulationOptions
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation.course import Course
from paramserver.lab.simulation.operator import SimulatedOperator
from paramserver.lab.simulation.worker import SimulatedWorker
from paramserver.worker.types.tensors import Tensors
from tests.simulation.wipeable_servers import WipeableLoad

STEP_PAUSE_MS = 400


class UnhurriedWorker(SimulatedWorker):
    """Pauses after each step and runs no reader, because training would otherwise be most of a seed's events."""

    def _read(self, *_: Any) -> None:
        return None

    def _check_weights(self, step: int, tensors: Tensors, course: Course) -> None:
        super()._check_weights(step, tensors, course)
        if course.goal is None:
            self.stand_still(STEP_PAUSE_MS)


class ScriptedLoad(WipeableLoad):
    """Trains while `script` runs."""

    options = SimulationOptions()

    def __init__(self, seed: int, *, nodes: int, founders: int, groups: int) -> None:
        super().__init__(seed, nodes=nodes, founders=founders, groups=groups)
        self._deaths, self._visited = [], False
        self.random = stream(seed, "script")

    async def script(self) -> None:
        raise NotImplementedError

    def run(self) -> Report:
        options = replace(self.options, load_ms=600_000, heal_some=False, events_max=3_000_000)
        profile = Profile(delay_us=(4 * MS, 16 * MS), sync_us=(4 * MS, 24 * MS))
        cluster = Cluster(
            seed=self._seed,
            nodes=self.nodes,
            groups=self.groups,
            application=self,
            profile=profile,
            plan=(),
            options=options,
        )
        report = cluster.run(self._script_ended)
        self.close()
        self.operator.close()
        return report

    def _new_worker(self, rank: int) -> SimulatedWorker:
        return UnhurriedWorker(self, rank)

    def begin(self, cluster: Cluster) -> None:
        super().begin(cluster)
        self.operator = SimulatedOperator(self, self.nodes, [spec.group for spec in self.groups])
        with self.operator._loop.running():
            self._script = self.operator._loop.create_task(self._run_script(), name="script")

    async def _run_script(self) -> Exception | None:
        try:
            await self.train()
            await self.script()
        except Exception as error:
            return error
        return None

    def _script_ended(self) -> bool:
        if self._script.done() and (error := self._script.result()):
            raise error
        return self._script.done()

    def _check_catalogue(self, node: NodeId, machine: Any) -> None:
        """Skip the count of sessions, because the operator and the metadata group's leaders open some too."""

    # --- for scripts

    async def until(
        self, condition: Callable[[], object], what: str, within_s: float = 20, poll_s: float = 0.05
    ) -> None:
        for _ in range(round(within_s / poll_s)):
            if condition():
                return
            await asyncio.sleep(poll_s)
        raise Violated(f"{what} took more than {within_s} s; moves: {list(self.placement.moves.values())}")

    async def train(self) -> None:
        """Wait for the next step."""
        goal = self._steps_done() + 1
        await self.until(lambda: self._steps_done() >= goal, "training")

    def _steps_done(self) -> int:
        return sum(course.steps for course in self._courses.values())
