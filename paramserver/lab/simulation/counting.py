"""Simulates asynchronous training under faults, with pushes that add known amounts (`--kind counting`).

The weights are viewed as a matrix in which each rank owns two columns. A rank's push of step `s` adds 1 to its first
column and `s + 1` to its second. The weights therefore show which pushes each block has applied, independently of the
servers' own push counters (clocks).

Every read and every checkpoint is checked against the invariants of asynchronous training (Y1 to Y4). Each replica is
checked in the same way at the end. In fully asynchronous (ASP) mode, workers do not wait for each other. Some ASP runs
therefore kill one worker permanently.
"""

from __future__ import annotations

import asyncio

import numpy as np
import numpy.typing as npt

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import stream
from paramserver.errors import FailedPrecondition
from paramserver.lab.simulation.course import Course
from paramserver.lab.simulation.elastic import draw_absences
from paramserver.lab.simulation.reference import Training
from paramserver.lab.simulation.system import STEPS_AFTER, SystemLoad, run_load
from paramserver.lab.simulation.training import SETUP_MS, ImpatientNetwork
from paramserver.lab.simulation.worker import REST_S, STEP_TIMEOUT_S, SimulatedWorker
from paramserver.model.spec import Mode, ModelSpec, TensorSpec
from paramserver.numerics.optimizers import momentum, sgd
from paramserver.numerics.types import Flat
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.wire.frames import PushKind
from paramserver.worker.checkpoint.save import Saver
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.cluster.discovery import Cluster as KnownCluster
from paramserver.worker.cluster.discovery import WatchStreams
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.push.asynchronous import AsyncEngine
from paramserver.worker.push.engine import Engine
from paramserver.worker.transport.network import Network
from paramserver.worker.transport.retry import Budget
from paramserver.worker.types.tensors import Tensors

COLUMNS = 8
"""There are two columns per rank, for up to four ranks."""
BLOCK_ELEMENTS = 1024
THINK_MS = ((0, 20), (10, 60), (50, 200))
"""The ranges for the time that a worker spends computing a gradient. Each worker process draws one range, so that some
workers are stragglers.
"""
SAVE_EVERY_MS = (200, 1500)

Counts = npt.NDArray[np.int64]


def counts_in(weights: Flat, ranks: int, who: str) -> Counts:
    """Return the number of pushes in the weights, by block and rank.

    Raises Violated unless the pushes are steps 0, 1, 2 and so on, each applied once (Y1 one-clock-per-rank). For
    example, after steps 0 to 2 a rank's two columns hold 3 and 1 + 2 + 3 = 6.
    """
    rows = weights.reshape(-1, BLOCK_ELEMENTS // COLUMNS, COLUMNS)
    counts, sums = rows[:, 0, 0 : 2 * ranks : 2], rows[:, 0, 1 : 2 * ranks : 2]
    if not ((rows == rows[:, :1]).all() and (sums == counts * (counts + 1) / 2).all()):
        raise Violated(f"{who}: a push is missing or counts twice; counts {counts.tolist()}, sums {sums.tolist()}")
    return counts.astype(np.int64)


class CountingWorker(SimulatedWorker):
    network = ImpatientNetwork
    engine = AsyncEngine
    _system: CountingLoad

    @property
    def done(self) -> bool:
        return self._system.is_gone(self.rank) or (self.training and self.step >= self._system.goal(self.rank))

    async def _open_and_train(
        self, network: Network, cluster: KnownCluster, routes: Routes, watchers: WatchStreams, catalogue: Catalogue
    ) -> None:
        self._saver = Saver(network=network, cluster=cluster, routes=routes, catalogue=catalogue, replicas=None)
        await super()._open_and_train(network, cluster, routes, watchers, catalogue)

    def _read(
        self, network: Network, cluster: KnownCluster, course: Course, described: Description
    ) -> asyncio.Task[None] | None:
        if self.rank:
            return None
        saving = asyncio.create_task(self._save(described.spec), name="saves")
        saving.add_done_callback(self._ended)
        return saving

    async def _save(self, spec: ModelSpec) -> None:
        system = self._system
        while True:
            await asyncio.sleep(between(self._random, SAVE_EVERY_MS) / 1000)
            if system.healed:
                continue
            before = list(system.acknowledged_steps)
            try:
                saved = await self._saver.run(spec.name, None, lambda *_: None)
            except FailedPrecondition:
                continue  # The save's pin, which makes the servers keep the version, has expired.
            counts = counts_in(saved.weights, spec.ranks, "a checkpoint")
            if (counts != saved.scalars[:, -spec.ranks :]).any() or (counts < before).any():
                raise Violated(f"a checkpoint has the pushes {counts.tolist()}; {before} were acknowledged before it")
            if np.ptp(counts, axis=0).max() > 1:
                raise Violated(f"a checkpoint mixes different moments (Y4 one-moment): {counts.tolist()}")
            system.cluster.counts["checkpoints"] += 1

    async def _train(self, engine: Engine, tensors: Tensors, course: Course) -> None:
        system, clock = self._system, asyncio.get_running_loop().time
        think_ms = self._random.choice(THINK_MS)
        while True:
            step = engine.step
            self._check_weights(step, tensors, course)
            await asyncio.sleep(between(self._random, THINK_MS[0] if system.healed else think_ms) / 1000)
            while step >= system.goal(self.rank):
                await asyncio.sleep(REST_S)
                engine.check()
            gradient = np.zeros_like(tensors.flat)
            gradient[2 * self.rank :: COLUMNS], gradient[2 * self.rank + 1 :: COLUMNS] = -1, -(step + 1)
            pulls = self._random.random() < 0.2
            system.begun_steps[self.rank] = step + 1
            engine.begin(step, PushKind.GRADIENT, gradient, None if pulls else tensors)
            await engine.wait(Budget(STEP_TIMEOUT_S, f"step {step}", clock))
            self.step = system.acknowledged_steps[self.rank] = engine.step
            course.step_done(self.rank, self.step)
            if pulls:
                await engine.pull(tensors)

    def _check_weights(self, step: int, tensors: Tensors, course: Course) -> None:
        spec, system = course.training.spec, self._system
        counts = counts_in(tensors.flat, spec.ranks, self.name)
        seen = f"{self.name} begins step {step} with the pushes {counts.tolist()}"
        if tensors.clocks != tuple(counts.min(axis=0)) or (counts > system.begun_steps).any():
            raise Violated(f"{seen}, but the clocks are {tensors.clocks} and {system.begun_steps} were begun")
        if counts[:, self.rank].min() != step or step < system.acknowledged_steps[self.rank]:
            raise Violated(f"{seen}, which is not where its rank stopped (Y2 half-a-push)")
        if spec.mode is Mode.SSP and counts.min() < step - spec.staleness:
            raise Violated(f"{seen}, beyond staleness {spec.staleness} (Y3 bounded-staleness)")
        system.cluster.counts["half a push completed"] += int(counts[:, self.rank].max() > step)
        system.cluster.counts["read at the staleness limit"] += int(
            spec.mode is Mode.SSP and counts.min() == step - spec.staleness
        )


class CountingLoad(SystemLoad):
    fixed_steps = Training

    def __init__(self, *, seed: int, load_ms: int) -> None:
        super().__init__(seed=seed, load_ms=load_ms)
        source = stream(seed, "counting")
        mode, self._count = source.choice((Mode.ASP, Mode.SSP)), source.choice((2, 3, 4))
        spec = ModelSpec(
            name="counting",
            tensors=(TensorSpec("counts", (source.randrange(2, 7) * BLOCK_ELEMENTS,)),),
            optimizer=source.choice((sgd(1.0), momentum(1.0, 0.0))),
            ranks=self._count,
            block_bytes=4 * BLOCK_ELEMENTS,
            mode=mode,
            staleness=source.choice((0, 1, 3)) if mode is Mode.SSP else 0,
        )
        self.training = Training(seed, spec)
        self.training.initial = np.zeros_like(self.training.initial)
        self.lease_ms = source.choice((1200, 5000))
        self._visited = False
        self._deaths = [one for one in draw_absences(source, self._count, load_ms) if one[0] >= SETUP_MS]
        self._stalls = draw_absences(source, self._count, load_ms)[:2]
        self._leaves_for_good = self._count - 1 if mode is Mode.ASP and source.random() < 0.5 else None
        self._gone = False
        self._goals: list[int] | None = None
        self.begun_steps = [0] * self._count
        self.acknowledged_steps = [0] * self._count

    @property
    def healed(self) -> bool:
        return self._healed

    def goal(self, rank: int) -> float:
        """Return the step at which the rank stops training."""
        return np.inf if self._goals is None else self._goals[rank]

    def is_gone(self, rank: int) -> bool:
        return self._gone and rank == self._leaves_for_good

    def _new_worker(self, rank: int) -> SimulatedWorker:
        return CountingWorker(self, rank)

    def kill(self, worker: SimulatedWorker, away_ms: int) -> None:
        if worker.rank != self._leaves_for_good:
            super().kill(worker, away_ms)
        elif not self._healed and worker.training:
            self._gone = True
            worker.die()
            self.cluster.counts["rank gone for good"] += 1

    def heal(self) -> None:
        super().heal()
        in_step = self.training.spec.mode is Mode.SSP
        self._goals = [STEPS_AFTER + (max(self.begun_steps) if in_step else begun) for begun in self.begun_steps]

    def acknowledged(self) -> int:
        return sum(self.acknowledged_steps) * self.training.layout.blocks

    def check(self) -> None:
        for node in self.cluster.nodes:
            self._add_counters(node)
        for group in self.cluster.groups:
            for host in self.cluster.comparable(group.group):
                if isinstance(machine := host.machines[group.group].inner, ShardMachine):
                    self._check_counts(host.node, machine)

    def _check_counts(self, node: NodeId, machine: ShardMachine) -> None:
        for block in (block for shard in machine.shards.values() for block in shard.block_versions):
            assert block.weights is not None
            counts = counts_in(block.weights, self._count, f"node {node}")[0].tolist()
            for rank, count in enumerate(counts):
                half = self.is_gone(rank) and self.acknowledged_steps[rank] <= count <= self.begun_steps[rank]
                if count != self.goal(rank) and not half:
                    raise Violated(f"node {node}: a block has {count} pushes of rank {rank}, not {self.goal(rank)}")
            if (block.clocks, block.version) != (tuple(counts), sum(counts)):
                raise Violated(f"node {node}: a block with the pushes {counts} has the clocks {block.clocks}")


def run_counting_case(case: Case) -> Report:
    """Run the counting workload. The same case always gives the same report and trace hash."""
    return run_load(case, CountingLoad(seed=case.seed, load_ms=case.options.load_ms))
