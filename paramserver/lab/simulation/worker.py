"""A simulated worker that runs the real client code in a training loop.

The worker may crash at any time, and restarts with the same session. It checks that every version of the weights is
bit-identical to the reference run (`reference.py`), whichever replica served it. A `Reader` checks additional reads in
the background.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import replace

import numpy as np

from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.loop import VirtualLoop, virtual_loop
from paramserver.consensus.simulation.node import CLUSTER
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.lab.simulation.calls import Caller, SimulatedNetwork, address_of
from paramserver.lab.simulation.course import Course
from paramserver.lab.simulation.interface import System
from paramserver.lab.simulation.reader import Reader
from paramserver.model.spec import Mode
from paramserver.wire.frames import PushKind
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.cluster.discovery import Cluster as KnownCluster
from paramserver.worker.cluster.discovery import Discovery, WatchStreams
from paramserver.worker.cluster.network import ClusterNetwork
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.cluster.session import Session
from paramserver.worker.pull.replicas import ReplicaChooser
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.initial_values import Initializer
from paramserver.worker.reader import Reader as ModelReader
from paramserver.worker.transport.network import Network
from paramserver.worker.transport.retry import Budget
from paramserver.worker.types.tensors import Tensors

THINK_MS = (0, 20)
REST_S = 0.2
"""The interval at which a worker that has reached its goal checks for more work."""
STEP_TIMEOUT_S = 10_000.0
"""A timeout longer than any run. The run has its own time limit."""


class SimulatedWorker:
    network: type[SimulatedNetwork] = SimulatedNetwork
    engine: type[Engine] = Engine

    def __init__(self, system: System, rank: int) -> None:
        self.rank = rank
        self.life = 0
        self.step = 0
        """The number of finished steps, as last seen by this worker."""
        self.training = False
        """Whether the worker holds its rank and is training."""
        self.model = 0
        """The id of the model that the worker trains."""
        self.name = f"rank {rank}"
        self._system = system
        self._random = stream(system.cluster.seed, self.name)
        self._session = Session(
            CLUSTER.hex(), self._random.randbytes(16), self._random.randbytes(32), starts=0, rank=rank
        )
        synchronous = system.training.spec.mode in (Mode.FIXED, Mode.ELASTIC)
        self.local_update = synchronous and stream(system.cluster.seed, f"{self.name} updates").random() < 0.4
        self._closed = False
        self._still_until_us = 0
        self._loops: list[VirtualLoop] = []
        """One event loop for each time this worker was started. The loops are kept until the simulation ends, so that
        the garbage collector does not clean up interrupted tasks at a random moment.
        """

    @property
    def done(self) -> bool:
        if not self.training:
            return False
        goal = self._system.course(self.model).goal
        return goal is not None and self.step >= goal

    def start(self) -> None:
        life = self.life
        scheduler = self._system.cluster.scheduler
        self._session = replace(self._session, starts=self._session.starts + 1)

        def later(delay_us: int, action: object) -> None:
            def run() -> None:
                if self.life != life:
                    return
                if scheduler.now_us < self._still_until_us:
                    scheduler.at(self._still_until_us, run)
                else:
                    action()  # type: ignore[operator]

            scheduler.after(delay_us, run)

        loop = virtual_loop(later, lambda: scheduler.now_us)
        self._loops.append(loop)
        caller = Caller(
            self._system.cluster,
            self.name,
            self._random,
            later=later,
            service=self._system.service,
            keep=self._system.line,
        )
        self._system.cluster.trace.add(self.name, f"starts life {life}")
        with loop.running():
            self._task = loop.create_task(self._run(self.network(caller)), name=self.name)
        self._task.add_done_callback(self._ended)

    def stand_still(self, for_ms: int) -> None:
        """Pause the process for `for_ms`, as SIGSTOP does."""
        scheduler = self._system.cluster.scheduler
        self._still_until_us = scheduler.now_us + for_ms * MS
        self._system.cluster.counts["rank stood still"] += 1

    def die(self) -> None:
        self.life += 1
        self.training = False
        self._system.cluster.trace.add(self.name, "is killed")

    def close(self) -> None:
        """Close the worker's event loops at the end of the simulation."""
        self._closed = True
        for loop in self._loops:
            loop.close()

    def _ended(self, task: asyncio.Task[None]) -> None:
        if self._closed:
            return
        error = None if task.cancelled() else task.exception()
        raise Violated(f"{self.name} exited unexpectedly: {error!r}") from error

    # --- one run of the process ---

    async def _run(self, network: Network) -> None:
        system = self._system
        routes = Routes()
        addresses = [address_of(node) for node in system.cluster.nodes]
        cluster = await Discovery(network, addresses).run(routes)
        network = ClusterNetwork(network, cluster)
        watchers = WatchStreams(network, cluster, routes, self.name)
        watchers.start()
        catalogue = Catalogue(network, cluster, routes, self._session, self.name)
        parts = (network, cluster, routes, watchers, catalogue)
        while True:
            try:
                await self._open_and_train(*parts)
            except (NotFound, FailedPrecondition) as gone:
                if not system.comes_and_goes:
                    raise
                self.training = False
                system.cluster.trace.add(self.name, f"opens the model again: {gone}")
                system.cluster.counts["rank: opened again"] += 1

    async def _open_and_train(
        self,
        network: Network,
        cluster: KnownCluster,
        routes: Routes,
        watchers: WatchStreams,
        catalogue: Catalogue,
    ) -> None:
        system, training = self._system, self._system.training
        described = await catalogue.create(training.spec)
        initial = training.layout.unflatten(training.initial)
        initializer = Initializer(
            network=network, cluster=cluster, routes=routes, catalogue=catalogue, aside=without_threads
        )
        described = await initializer.run(described, initial)
        reader = ModelReader(
            network=network,
            cluster=cluster,
            routes=routes,
            watchers=watchers,
            catalogue=catalogue,
            model=described,
            weights_codec=training.codecs.weights[self.rank],
            replicas=self._replicas(),
        )
        engine = self.engine(reader, codec=training.codecs.push[self.rank], local_update=self.local_update)
        engine.missing_weights.nearby_bytes_min = 0
        reading: asyncio.Task[None] | None = None
        try:
            await engine.claim(self.rank)
            tensors = Tensors(training.layout)
            await engine.pull(tensors)
            course = system.course(described.model)
            self.model, self.step, self.training = described.model, engine.step, True
            reading = self._read(network, cluster, course, described)
            await self._train(engine, tensors, course)
        finally:
            if reading is not None:
                reading.remove_done_callback(self._ended)
                reading.cancel()
            await engine.close(release=False)

    def _replicas(self) -> ReplicaChooser | None:
        """Decide at random whether this worker shares a machine with a server. If it does, return a replica chooser
        that knows which server is local. Otherwise return None.
        """
        source = stream(self._system.cluster.seed, f"host of {self.name}")
        if source.random() > 0.3:
            return None
        replicas = ReplicaChooser(now_s=asyncio.get_running_loop().time)
        replicas.on_this_host = frozenset({address_of(source.choice(list(self._system.cluster.nodes)))})
        return replicas

    def _read(
        self, network: Network, cluster: KnownCluster, course: Course, described: Description
    ) -> asyncio.Task[None] | None:
        reader = Reader(
            course,
            self.name,
            stream(course.cluster.seed, f"reads of {self.name}, life {self.life}"),
            network=network,
            known=cluster,
            model=described,
            may_be_wrong=self._system.may_be_wrong,
        )
        reading = asyncio.create_task(reader.run(), name=f"reads of {self.name}")
        reading.add_done_callback(self._ended)
        return reading

    async def _train(self, engine: Engine, tensors: Tensors, course: Course) -> None:
        training = course.training
        clock = asyncio.get_running_loop().time
        while True:
            step = engine.step
            self._check_weights(step, tensors, course)
            await asyncio.sleep(between(self._random, THINK_MS) * MS / 1_000_000)
            while course.goal is not None and step >= course.goal:
                await asyncio.sleep(REST_S)
                engine.check()
            gradient = training.gradient(self.rank, step, tensors.flat)
            kinds = [training.kind(self.rank, step, block) for block in range(training.layout.blocks)]
            kind = PushKind.SKIP if PushKind.SKIP in kinds else PushKind.GRADIENT
            empty = [block for block, one in enumerate(kinds) if one is PushKind.EMPTY]
            tensors.flat = np.full_like(tensors.flat, np.nan)
            engine.begin(step, kind, None if kind is PushKind.SKIP else gradient, tensors, empty)
            await engine.wait(Budget(STEP_TIMEOUT_S, f"step {step}", clock))
            self.step = engine.step
            course.step_done(self.rank, self.step)

    def _check_weights(self, step: int, tensors: Tensors, course: Course) -> None:
        if tensors.flat.tobytes() != course.training.seen(self.rank, step).tobytes():
            raise Violated(f"{self.name} begins step {step} with other bits than version {step} of the reference run")


def draw_deaths(source: random.Random, ranks: int, duration_ms: int) -> list[tuple[int, int, int]]:
    """Return (at_ms, rank, away_ms) for each worker kill. A killed worker restarts with its session."""
    gap_ms = source.choice((300, 1000, 4000))
    deaths, at_ms = [], source.randrange(100, 2000)
    while at_ms < duration_ms:
        deaths.append((at_ms, source.randrange(ranks), source.randrange(1, 400)))
        at_ms += source.randrange(20, 2 * gap_ms)
    return deaths


async def without_threads[T](function: Callable[[], T]) -> T:
    """Call `function` directly. The simulated loop has no threads, and running code takes no virtual time."""
    return function()
