"""A simulated worker that trains in rounds, where each round is many local steps followed by one exchange.

The worker joins, contributes, leaves, stalls, crashes and restarts. It checks that each round starts from weights that
are bit-identical to the reference run. If the servers report that the worker's contribution counted, the worker checks
that it is on the round's roster (list of members).
"""

from __future__ import annotations

import asyncio

import numpy as np

from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.schedule import MS
from paramserver.errors import ResourceExhausted
from paramserver.lab.simulation.course import Course
from paramserver.lab.simulation.worker import REST_S, SimulatedWorker, without_threads
from paramserver.wire.frames import PushKind
from paramserver.worker.cluster.catalogue import Catalogue
from paramserver.worker.cluster.discovery import Cluster as KnownCluster
from paramserver.worker.cluster.discovery import WatchStreams
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.push.initial_values import Initializer
from paramserver.worker.push.rounds import MemberEngine
from paramserver.worker.reader import Reader
from paramserver.worker.transport.network import Network
from paramserver.worker.types.tensors import Tensors

LOCAL_STEPS_MS = ((0, 20), (0, 20), (0, 20), (100, 1500))
"""The ranges for the duration of a round's local steps. The last range simulates a straggler."""
AWAY_S = 0.3
LEAVES_PERCENT = 5
DIES_PERCENT = 5
DIES_WITHIN_MS = (0, 60)
AWAY_MS = (50, 400, 1500)


class SimulatedMember(SimulatedWorker):
    """A worker in rounds mode.

    The attribute `rank` is only the worker's number in the simulation, because the servers give a joining worker any
    free rank. The worker contributes with the weight `rank + 1`, which identifies it on a roster.
    """

    async def _open_and_train(
        self,
        network: Network,
        cluster: KnownCluster,
        routes: Routes,
        watchers: WatchStreams,
        catalogue: Catalogue,
    ) -> None:
        training = self._system.training
        described = await catalogue.create(training.spec)
        initializer = Initializer(
            network=network, cluster=cluster, routes=routes, catalogue=catalogue, aside=without_threads
        )
        described = await initializer.run(described, training.layout.unflatten(training.initial))
        reader = Reader(
            network=network,
            cluster=cluster,
            routes=routes,
            watchers=watchers,
            catalogue=catalogue,
            model=described,
            weights_codec=training.codecs.weights[self.rank],
        )
        engine = MemberEngine(reader, codec=training.codecs.push[self.rank])
        course = self._system.course(described.model)
        try:
            while True:
                await self._join(engine)
                tensors = Tensors(training.layout)
                await engine.pull_newest(tensors)
                self.model, self.step, self.training = described.model, engine.step, True
                await self._contribute(engine, tensors, course)
                await engine.leave()
                course.cluster.counts["member left"] += 1
                await asyncio.sleep(AWAY_S)
        finally:
            await engine.close(release=False)

    def _dies_soon(self) -> None:
        """Kill this worker after a short random delay.

        The kill may come when the worker is already on the round's roster but has sent only some of its blocks.
        """
        life, scheduler = self.life, self._system.cluster.scheduler
        delay_us = between(self._random, DIES_WITHIN_MS) * MS
        away_ms = self._random.choice(AWAY_MS)
        scheduler.after(delay_us, lambda: self._system.kill(self, away_ms) if self.life == life else None)

    @staticmethod
    async def _join(engine: MemberEngine) -> None:
        while True:
            try:
                return await engine.join()
            except ResourceExhausted:
                await asyncio.sleep(AWAY_S)

    async def _contribute(self, engine: MemberEngine, tensors: Tensors, course: Course) -> None:
        """Contribute to rounds until the worker randomly decides to leave."""
        training, weight = course.training, self.rank + 1
        while True:
            step = engine.step
            if tensors.flat.tobytes() != training.seen(self.rank, step).tobytes():
                raise Violated(f"{self.name} begins round {step} with weights that are not version {step}")
            await asyncio.sleep(between(self._random, self._random.choice(LOCAL_STEPS_MS)) * MS / 1_000_000)
            while course.goal is not None and step >= course.goal:
                await asyncio.sleep(REST_S)
                engine.check()
            if course.goal is None and self._random.randrange(100) < LEAVES_PERCENT:
                return
            gradient = training.gradient(self.rank, step, tensors.flat)
            kind = training.kind(self.rank, step, 0)
            tensors.flat = np.full_like(tensors.flat, np.nan)
            if self._random.randrange(100) < DIES_PERCENT:
                self._dies_soon()
            # A worker can skip a round in two ways, and both are tested. In odd rounds, it excludes only itself. In
            # even rounds, it makes all workers skip the round, as older clients do.
            if kind is PushKind.SKIP and step % 2:
                done = await engine.contribute(PushKind.EMPTY, None, 0, tensors)
                course.cluster.counts["excluded members"] += 1
                if done.counted:
                    raise Violated(f"{self.name} counted in round {step}, from which it was excluded")
            else:
                done = await engine.contribute(kind, None if kind is PushKind.SKIP else gradient, weight, tensors)
            if done.counted and weight not in done.members.values():
                raise Violated(f"{self.name}: counted {done.counted} in round {step}, whose members are {done.members}")
            course.cluster.counts["contributions that counted" if done.counted else "late contributions"] += 1
            self.step = engine.step
            course.step_done(self.rank, self.step)
