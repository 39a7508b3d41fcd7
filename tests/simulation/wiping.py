"""A job that trains on simulated servers, and a script that kills or wipes them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.simulation.cluster import Cluster, SimulationOptions
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation.course import Course
from paramserver.lab.simulation.operator import SimulatedOperator
from paramserver.lab.simulation.system import SystemLoad, lay_out
from paramserver.lab.simulation.worker import SimulatedWorker
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.placement.records import Placement
from paramserver.worker.types.tensors import Tensors

STEP_PAUSE_MS = 400


class UnhurriedWorker(SimulatedWorker):
    """Pauses after each step and runs no reader, because training would otherwise be most of a seed's events."""

    def _read(self, *_: Any) -> None:
        return None

    def _check_weights(self, step: int, tensors: Tensors, course: Course) -> None:
        super()._check_weights(step, tensors, course)
        if course.goal is None:
            self.stand_still(STEP_PAUSE_MS)


class ScriptedLoad(SystemLoad):
    """Trains while `script` runs. The first `founders` of the nodes found the cluster, and the others join it."""

    options = SimulationOptions()
    target_patience_s = 1.5

    def __init__(self, seed: int, *, nodes: int, founders: int, groups: int) -> None:
        super().__init__(seed=seed, load_ms=1000)
        self.nodes = tuple(range(1, nodes + 1))
        self.groups = lay_out(self.nodes[:founders], groups)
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
            await self.operator.admit_nodes()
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

    @property
    def placement(self) -> Placement:
        """The newest placement that any running server knows."""
        servers = [server for node, server in self._servers.items() if self.service(node) is not None]
        leader = self.cluster.leader_of(CATALOGUE_GROUP)
        if leader is not None:
            servers = [self._servers[leader]]
        return max(
            (server.parts.catalogue.placement for server in servers), key=lambda one: (one.directory, one.next_move)
        )

    def wipe(self, node: NodeId) -> None:
        """Restart the node with an empty disk."""
        self.cluster.nodes[node].kill("a fault")
        self.cluster.nodes[node].wipe("a fault")
        self.cluster.nodes[node].start()

    def live_voters(self, group: GroupId) -> list[NodeId]:
        """Return the nodes on which a voter of the group really runs."""
        roster, found = self.cluster.roster, []
        for voter in roster.latest(group).voters:
            host = self.cluster.nodes[roster.node_of(group, voter)]
            if group in host.handles and host.handles[group].replica == voter:
                found.append(host.node)
        return found

    def is_complete(self, group: GroupId) -> bool:
        """Return whether all of the group's members are voters that run."""
        latest = self.cluster.roster.latest(group)
        return len(self.live_voters(group)) == len(latest.voters) and not latest.learners and not latest.outgoing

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
