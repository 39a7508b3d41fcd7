"""A simulated stale client, which belongs to an earlier cluster at the same addresses.

The earlier cluster had either a different id, or the same id and different data directories. Throughout the run, the
client tries to create and list models. Every server must reject it and reveal nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.loop import VirtualLoop, virtual_loop
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.errors import FailedPrecondition
from paramserver.lab.simulation.calls import Caller, SimulatedNetwork, address_of
from paramserver.lab.simulation.interface import System
from paramserver.lab.simulation.node import founders
from paramserver.model.spec import ModelSpec
from paramserver.server.catalogue.bootstrap import cluster_id
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.cluster.discovery import Cluster as KnownCluster
from paramserver.worker.cluster.discovery import NodeAddress
from paramserver.worker.cluster.network import ClusterNetwork
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.cluster.session import Session

PAUSE_MS = (50, 800)
PATIENCE_S = 2.0
"""The timeout of one attempt, which is needed because servers may be down."""
ANOTHER = b"another cluster."
FOLDERS = frozenset({b"emptied since..."})


class SimulatedOutsider:
    name = "outsider"

    def __init__(self, system: System, nodes: Sequence[NodeId], spec: ModelSpec) -> None:
        self._system = system
        self._nodes = {node: NodeAddress(node, address_of(node)) for node in nodes}
        self._spec = replace(spec, name="stray")
        self._random = stream(system.cluster.seed, self.name)
        groups = system.cluster.groups
        self._same_id = cluster_id(founders(groups), "", len(groups) - 1)
        self._over = False
        scheduler = system.cluster.scheduler

        def later(delay_us: int, action: Callable[[], None]) -> None:
            scheduler.after(delay_us, action)

        self._loop: VirtualLoop = virtual_loop(later, lambda: scheduler.now_us)
        self._caller = Caller(
            system.cluster, self.name, self._random, later=later, service=system.service, keep=system.line
        )

    def start(self) -> None:
        with self._loop.running():
            self._loop.create_task(self._run(), name=self.name).add_done_callback(self._ended)

    def close(self) -> None:
        self._over = True
        self._loop.close()

    def _ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if not self._over and error is not None:
            raise Violated(str(error)) from error

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(between(self._random, PAUSE_MS) * MS / 1_000_000)
            cluster = self._random.choice((ANOTHER, self._same_id))
            try:
                async with asyncio.timeout(PATIENCE_S):
                    await self._ask(KnownCluster(cluster, dict(self._nodes), {}, folders=FOLDERS))
            except FailedPrecondition:
                self._system.cluster.counts["outsider refused"] += 1
            except TimeoutError:
                continue
            else:
                raise Violated(
                    f"a client of {'another cluster' if cluster is ANOTHER else 'an earlier cluster'} was served"
                )

    async def _ask(self, known: KnownCluster) -> None:
        """Send one request from a new client.

        Each attempt needs a new client, because a client stops sending requests once it knows that it has reached the
        wrong cluster.
        """
        client, secret = self._random.randbytes(16), self._random.randbytes(32)
        session = Session(known.identity.hex(), client, secret, starts=1)
        network = ClusterNetwork(SimulatedNetwork(self._caller), known)
        catalogue = Catalogue(network, known, Routes(), session, self.name)
        if self._random.random() < 0.5:
            await catalogue.create(self._spec)
        else:
            await catalogue.models()
