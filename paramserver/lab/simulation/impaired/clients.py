"""The clients of a run. They are never killed, and the run fails if any of their calls does."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable
from typing import TypeVar

import numpy as np

from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.impaired.scenario import SIZE_SCALE, TIME_SCALE
from paramserver.lab.simulation.process import SimulatedProcess
from paramserver.lab.simulation.reference import Array, Training
from paramserver.lab.simulation.system import SystemLoad
from paramserver.lab.simulation.worker import without_threads
from paramserver.model.spec import ModelSpec
from paramserver.wire.frames import PushKind
from paramserver.wire.runs import RUN_BYTES_MAX
from paramserver.worker.cluster.locks import Claim
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.initial_values import Initializer
from paramserver.worker.reader import Reader
from paramserver.worker.transport.retry import TIMEOUT_S, Budget, DefaultTimeout
from paramserver.worker.types.tensors import Tensors

T = TypeVar("T")

CALL_S = TIMEOUT_S / TIME_SCALE
LOCK_LEASE_MS = 2000


class SteadyTraining(Training):
    """A reference run in which every step pushes every block, so that all steps take equally long."""

    def kind(self, rank: int, step: int, block: int) -> PushKind:
        return PushKind.GRADIENT

    def gradient(self, rank: int, step: int, weights: Array) -> Array:
        return weights - self.initial * np.float32(1 + rank + step % 3)


class Client(SimulatedProcess[SystemLoad]):
    run_bytes_max = RUN_BYTES_MAX // SIZE_SCALE
    stopping = False
    """Whether the client should finish its current work, and start no more."""
    finished = False

    def _die(self) -> None:
        """Do nothing, because these clients are never killed."""

    async def call(self, what: str, call: Awaitable[T]) -> T:
        try:
            async with asyncio.timeout(CALL_S):
                return await call
        except TimeoutError:
            raise Violated(f"{self.name} timed out in {what}") from None

    async def rest(self) -> None:
        self.finished = True
        await asyncio.Event().wait()


class Trainer(Client):
    """One rank of a job. It checks each version of the weights, and pauses for `think_ms` between steps."""

    def __init__(self, load: SystemLoad, training: Training, rank: int, think_ms: tuple[int, int]) -> None:
        super().__init__(load, f"{training.spec.name} {rank}")
        self._training = training
        self._rank = rank
        self._think_ms = think_ms
        self.step = 0
        self.last_step = math.inf
        self.ends_us: list[int] = []
        """The time at which each step ended."""

    async def work(self, to: PublishingContext) -> None:
        training, clock = self._training, asyncio.get_running_loop().time
        engine = await self._open(to)
        tensors = Tensors(training.layout)
        await self.call("pull", engine.pull(tensors))
        while self.step < self.last_step:
            if tensors.flat.tobytes() != training.at(self.step).tobytes():
                raise Violated(f"{self.name} begins step {self.step} with other bits than the reference run")
            gradient = training.gradient(self._rank, self.step, tensors.flat)
            tensors.flat = np.full_like(tensors.flat, np.nan)
            engine.begin(self.step, PushKind.GRADIENT, gradient, tensors, [])
            await engine.wait(Budget(DefaultTimeout(CALL_S), f"step {self.step}", clock))
            self.step = engine.step
            self.ends_us.append(self.load.cluster.scheduler.now_us)
            await self.pause(self._think_ms)
        await self.call("close", engine.close(release=True))
        await self.rest()

    async def _open(self, to: PublishingContext) -> Engine:
        training = self._training
        described = await self.call("create", to.catalogue.create(training.spec))
        initializer = Initializer(
            network=to.network, cluster=to.cluster, routes=to.routes, catalogue=to.catalogue, aside=without_threads
        )
        initial = training.layout.unflatten(training.initial)
        described = await self.call("initialize", initializer.run(described, initial))
        reader = Reader(
            network=to.network,
            cluster=to.cluster,
            routes=to.routes,
            watchers=self.watchers,
            catalogue=to.catalogue,
            model=described,
        )
        engine = Engine(reader)
        await self.call("claim", engine.claim(self._rank))
        return engine


class Locker(Client):
    """Takes and releases a lock in a loop."""

    async def work(self, to: PublishingContext) -> None:
        while not self.stopping:
            claim = Claim(to.catalogue, "queue", LOCK_LEASE_MS, patience_s=math.inf)
            await self.call("lock", claim.granted())
            await self.call("unlock", claim.release())
            self.load.cluster.counts["locks granted"] += 1
            await self.pause((20, 300))
        await self.rest()


class Creator(Client):
    """Creates one model, which the servers admit only after they have checked their volumes.

    It then deletes the model. Its table is not scaled down, so the groups' states would seem many times larger than
    they are, and the servers would prefer a very long log to a snapshot.
    """

    def __init__(self, load: SystemLoad, spec: ModelSpec) -> None:
        super().__init__(load, "creator")
        self._spec = spec

    async def work(self, to: PublishingContext) -> None:
        model = await self.call("create", to.catalogue.create(self._spec))
        self.load.cluster.counts["models admitted"] += 1
        await self.call("delete", to.catalogue.delete(model, force=False))
        await self.rest()
