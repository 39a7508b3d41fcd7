"""A simulated client process, which is killed at random for as long as the simulation injects faults."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Callable
from dataclasses import replace

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.loop import VirtualLoop, virtual_loop
from paramserver.consensus.simulation.node import CLUSTER
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation.calls import Caller, Service, SimulatedNetwork, address_of
from paramserver.lab.simulation.system import SystemLoad
from paramserver.wire.runs import RUN_BYTES_MAX
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.cluster.discovery import Discovery, WatchStreams
from paramserver.worker.cluster.network import ClusterNetwork
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.cluster.session import Session
from paramserver.worker.publish.connection import PublishingContext

LIFE_MS = (300, 3000)
AWAY_MS = (1, 1500)


class SimulatedProcess[Load: SystemLoad]:
    """A client process that keeps its session across restarts. Subclasses implement `work`."""

    run_bytes_max = RUN_BYTES_MAX

    def __init__(self, load: Load, name: str) -> None:
        self.name = name
        self.life = 0
        self.load = load
        self.random = stream(load.cluster.seed, name)
        self._session = Session(
            CLUSTER.hex(), self.random.randbytes(16), self.random.randbytes(32), starts=0, rank=None
        )
        self._closed = False
        self._still_until_us = 0
        self._loops: list[VirtualLoop] = []

    def start(self) -> None:
        life, cluster = self.life, self.load.cluster
        self._session = replace(self._session, starts=self._session.starts + 1)

        def later(delay_us: int, action: Callable[[], None]) -> None:
            cluster.scheduler.after(delay_us, lambda: run(action))

        def run(action: Callable[[], None]) -> None:
            if self.life != life:
                return
            if (paused_us := self._still_until_us - cluster.scheduler.now_us) > 0:
                later(paused_us, action)
            else:
                action()

        loop = virtual_loop(later, lambda: cluster.scheduler.now_us)
        self._loops.append(loop)
        caller = Caller(
            cluster,
            self.name,
            self.random,
            later=later,
            service=self.service,
            keep=self.load.line,
            run_bytes_max=self.run_bytes_max,
        )
        with loop.running():
            task = loop.create_task(self._run(SimulatedNetwork(caller)), name=self.name)
        task.add_done_callback(self._ended)
        later(between(self.random, LIFE_MS) * MS, self._die)

    def service(self, node: NodeId) -> Service | None:
        """Return the handlers that this process reaches at that node."""
        return self.load.service(node)

    def stand_still(self, for_ms: int) -> None:
        """Pause the process, as SIGSTOP does."""
        self._still_until_us = self.load.cluster.scheduler.now_us + for_ms * MS
        self.load.cluster.counts[f"{self.name.split()[0]} paused"] += 1

    def close(self) -> None:
        self._closed = True
        for loop in self._loops:
            loop.close()

    def _die(self) -> None:
        if not self.load._healed:
            self.life += 1
            self.load.cluster.counts[f"{self.name.split()[0]} killed"] += 1
            self.load.cluster.trace.add(self.name, "is killed")
            self.load.cluster.scheduler.after(between(self.random, AWAY_MS) * MS, self.start)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not self._closed:
            error = None if task.cancelled() else task.exception()
            raise Violated(f"{self.name} exited unexpectedly: {error!r}") from error

    async def _run(self, network: SimulatedNetwork) -> None:
        routes = Routes()
        cluster = await Discovery(network, [address_of(node) for node in self.load.cluster.nodes]).run(routes)
        known = ClusterNetwork(network, cluster)
        self.watchers = WatchStreams(known, cluster, routes, self.name)
        self.watchers.start()
        catalogue = Catalogue(known, cluster, routes, self._session, self.name)
        await self.work(PublishingContext(known, cluster, routes, catalogue, None, _without_threads))

    @abstractmethod
    async def work(self, to: PublishingContext) -> None: ...

    async def pause(self, milliseconds: tuple[int, int]) -> None:
        await asyncio.sleep(between(self.random, milliseconds) * MS / 1_000_000)


async def _without_threads[T](function: Callable[[], T]) -> T:
    return function()
