"""A simulated client that changes the learning rate of a model during training, and saves, loads and deletes the model.

The client may crash at any time. The metadata group (group 0) chooses the step at which a new learning rate takes
effect, and the client checks that each response names that step. The client also checks that a checkpoint's weights and
optimizer state are bit-identical to one version of the reference run (`reference.py`).
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial

from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.loop import VirtualLoop
from paramserver.consensus.simulation.node import CLUSTER
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.lab.simulation.calls import Caller, SimulatedNetwork, address_of
from paramserver.lab.simulation.interface import System
from paramserver.lab.simulation.loop import threadless_loop
from paramserver.lab.simulation.reference import Training
from paramserver.model.replacement import Replacement
from paramserver.numerics.types import float32
from paramserver.wire.block_runs import blocks_in
from paramserver.worker.checkpoint.contents import Checkpoint
from paramserver.worker.checkpoint.load import Loader
from paramserver.worker.checkpoint.save import Saver
from paramserver.worker.cluster.catalogue import Catalogue, Description, PinGrant
from paramserver.worker.cluster.discovery import Discovery
from paramserver.worker.cluster.network import ClusterNetwork
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.cluster.session import Session
from paramserver.worker.transport.network import Network

PAUSE_MS = (20, 600)
LIFE_MS = (300, 2500)
AWAY_MS = (1, 300)
LATE_PERCENT, AT_ONCE_PERCENT = 10, 40
"""The percentage of learning rate changes that are requested for a past step, and the percentage that are requested for
the next possible step. The remaining changes name a future step.
"""
SAVE_PERCENT = 40
LOAD, DELETE = 100, 101
KEEPS = (0, LOAD, LOAD, LOAD, LOAD, DELETE)
"""The extra operations of a client that also loads and deletes the model (`keeping=True`). The entry 0 is a save.

Such a client first draws a save or a learning rate change, as usual. It then chooses uniformly among that operation and
these entries.
"""
SAVE_S = 8.0
"""The timeout of a save, load, deletion or cut (see `_cut`). It is needed because a save may wait for a version that
the run never reaches.
"""
RATES = (0.2, 0.05, 0.01, 0.003, 0.0)
CHANGES_AFTER = 3
"""The number of operations that the client must complete after the faults end, to prove that the cluster works."""


class SimulatedChanger:
    name = "changer"

    def __init__(
        self, system: System, *, keeping: bool = False, cutting: bool = False, stall_s: float | None = None
    ) -> None:
        """With `keeping`, the client also loads its checkpoints and deletes the model.

        With `cutting`, it also takes cuts, as a backup does. A cut pins all models at one moment, so that the servers
        keep those versions for reading. `stall_s` is passed to `Saver`.
        """
        self._stall_s = stall_s
        self._keeping = keeping
        self._cutting = cutting
        self._file: tuple[Checkpoint, Training] | None = None
        """The last checkpoint and the reference run that it came from. Both survive a crash."""
        self.life = 0
        self.left: int | None = None
        """The number of operations left, or None for no limit."""
        self._system = system
        self._random = stream(system.cluster.seed, self.name)
        self._session = Session(
            CLUSTER.hex(), self._random.randbytes(16), self._random.randbytes(32), starts=0, rank=None
        )
        self._closed = False
        self._loops: list[VirtualLoop] = []

    @property
    def done(self) -> bool:
        return self.left == 0

    def start(self) -> None:
        life, system = self.life, self._system
        scheduler = system.cluster.scheduler
        self._session = replace(self._session, starts=self._session.starts + 1)

        def later(delay_us: int, action: object) -> None:
            scheduler.after(delay_us, lambda: action() if self.life == life else None)  # type: ignore[operator]

        loop = threadless_loop(later, lambda: scheduler.now_us)
        self._loops.append(loop)
        caller = Caller(system.cluster, self.name, self._random, later=later, service=system.service, keep=system.line)
        with loop.running():
            self._task = loop.create_task(self._run(SimulatedNetwork(caller)), name=self.name)
        self._task.add_done_callback(self._ended)
        if self.left is None:
            later(between(self._random, LIFE_MS) * MS, self._die)

    def settle(self) -> None:
        """Stop crashing, and finish after a few more operations."""
        if self.left is None:
            self.left = CHANGES_AFTER

    def close(self) -> None:
        self._closed = True
        for loop in self._loops:
            loop.close()

    def _die(self) -> None:
        if self.left is not None:
            return
        self.life += 1
        self._system.cluster.counts["changer killed"] += 1
        self._system.cluster.trace.add(self.name, "is killed")
        self._system.cluster.scheduler.after(between(self._random, AWAY_MS) * MS, self.start)

    def _ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if not self._closed and error is not None:
            raise Violated(f"{self.name} exited unexpectedly: {error!r}") from error

    # --- one run of the process ---

    async def _run(self, network: Network) -> None:
        system = self._system
        routes = Routes()
        cluster = await Discovery(network, [address_of(node) for node in system.cluster.nodes]).run(routes)
        network = ClusterNetwork(network, cluster)
        catalogue = Catalogue(network, cluster, routes, self._session, self.name)
        new_saver = partial(
            Saver,
            network=network,
            cluster=cluster,
            routes=routes,
            catalogue=catalogue,
            replicas=None,
            stall_s=self._stall_s,
        )
        model = await self._model(catalogue)
        while self.left != 0:
            await self._pause()
            kind = self._random.randrange(100)
            if self._keeping:
                model = await self._model(catalogue)
                kind = self._random.choice((kind, *KEEPS))
            if self._cutting and self._random.randrange(2):
                await self._cut(new_saver(), catalogue)
            elif kind == LOAD and self._file is not None:
                loader = Loader(network=network, cluster=cluster, routes=routes, catalogue=catalogue)
                await self._load(loader, *self._file)
            elif kind == DELETE:
                await self._delete(catalogue, model)
            elif kind < SAVE_PERCENT or kind == LOAD:
                await self._save(new_saver(), model)
            else:
                await self._change(catalogue, model)
            if self.left:
                self.left -= 1

    async def _model(self, catalogue: Catalogue) -> Description:
        while True:
            try:
                return await catalogue.describe(self._system.training.spec.name)
            except NotFound:
                await self._pause()

    async def _pause(self) -> None:
        await asyncio.sleep(between(self._random, PAUSE_MS) * MS / 1_000_000)

    async def _change(self, catalogue: Catalogue, model: Description) -> None:
        system, course = self._system, self._system.course(model.model)
        now = course.steps_seen(system.cluster.scheduler.now_us)
        rate, kind = self._random.choice(RATES), self._random.randrange(100)
        wanted: int | None = now + self._random.randrange(1, 8)
        if kind < LATE_PERCENT:
            wanted = max(now - 1, 0)
        elif kind < LATE_PERCENT + AT_ONCE_PERCENT:
            wanted = None
        system.cluster.trace.add(self.name, f"wants rate {rate} from step {wanted}")
        try:
            step = await catalogue.set_learning_rate(model, rate, wanted)
        except (FailedPrecondition, NotFound) as refused:
            if wanted is None or wanted > now:
                # Training may have passed the step while the request was in flight.
                system.cluster.counts["rate refused, meanwhile past"] += 1
            system.cluster.trace.add(self.name, f"was refused: {refused.cause}")
            system.cluster.counts["rate refused"] += 1
            return
        system.cluster.trace.add(self.name, f"has rate {rate} from step {step}")
        system.cluster.counts["rate changed"] += 1
        if step != wanted and wanted is not None:
            system.cluster.counts["rate raised"] += 1
        if not any((one.step, one.learning_rate) == (step, float32(rate)) for one in course.settled.values()):
            raise Violated(f"{self.name} was told that rate {rate} starts at step {step}, but group 0 never decided so")
        if wanted is not None and step < wanted:
            raise Violated(f"{self.name} requested a change from step {wanted}, but it started at {step}")

    async def _save(self, saver: Saver, model: Description) -> None:
        system, name = self._system, self._system.training.spec.name
        now = system.course(model.model).steps_seen(system.cluster.scheduler.now_us)
        ahead = self.left is None and self._random.randrange(3) == 0
        wanted = now + self._random.randrange(1, 5) if ahead else None
        system.cluster.trace.add(self.name, f"saves version {wanted}")
        try:
            async with asyncio.timeout(SAVE_S):
                saved = await saver.run(name, wanted, lambda _done, _total: None)
        except TimeoutError:
            system.cluster.counts["save given up"] += 1
            return
        except (FailedPrecondition, NotFound) as refused:
            system.cluster.trace.add(self.name, f"could not save: {refused.cause}")
            system.cluster.counts["save refused"] += 1
            return
        self._check(saver, saved, wanted)

    async def _cut(self, saver: Saver, catalogue: Catalogue) -> None:
        """Take a cut and check it. A cut pins all models at one moment, so that the servers keep those versions.

        All groups must pause together for the cut. It is therefore a violation if a block was already newer than the
        pinned version when the pin was created.
        """
        system, cluster = self._system, self._system.cluster
        cluster.trace.add(self.name, "takes a cut")
        before = system.course(1).steps_seen(cluster.scheduler.now_us)
        try:
            async with asyncio.timeout(SAVE_S):
                found = [one for one in (await catalogue.cut()).models if one.pin]
                cluster.counts["cuts"] += 1
                for one in found:
                    model = await catalogue.describe(model=one.model.model)
                    highest = system.highest_at_pin[model.model, one.pin]
                    if highest > one.step or one.step < before:
                        raise Violated(
                            f"{self.name} got a cut at version {one.step} of model {model.model}, of which {before} "
                            f"was seen before, and {highest} was there meanwhile"
                        )
                    rates = model.rates

                    async def known(rates: tuple[tuple[int, float], ...] = rates) -> tuple[tuple[int, float], ...]:
                        return rates

                    pin = PinGrant(one.pin, one.step, system.lease_ms)
                    self._check(saver, await saver.read(model, pin, lambda _done, _total: None, known), None)
        except TimeoutError:
            cluster.counts["cut given up"] += 1
        except (FailedPrecondition, NotFound) as refused:
            cluster.trace.add(self.name, f"got no cut: {refused.cause}")
            cluster.counts["cut refused"] += 1

    def _check(self, saver: Saver, saved: Checkpoint, wanted: int | None) -> None:
        system = self._system
        system.cluster.trace.add(self.name, f"saved version {saved.step}")
        system.cluster.counts["model saved"] += 1
        if saver.model is None:
            raise Violated(f"{self.name} saved no model")
        course = system.course(saver.model.model)
        training = course.training
        if wanted is not None and saved.step < wanted:
            raise Violated(f"{self.name} requested version {wanted}, but got {saved.step}")
        if saved.weights.tobytes() != training.at(saved.step).tobytes():
            raise Violated(f"{self.name} saved weights that differ from version {saved.step}")
        unfinished = saved.unfinished
        updated = blocks_in(unfinished.blocks if unfinished is not None else ())
        if updated:
            system.cluster.counts["unfinished step saved"] += 1
        for block in range(training.layout.blocks):
            place = training.layout.block_slice(block)
            arrays, numbers = training.state_at(saved.step + (block in updated), block)
            if unfinished is not None and block in updated:
                if unfinished.weights[place].tobytes() != training.at(saved.step + 1)[place].tobytes():
                    raise Violated(f"{self.name} saved wrong weights for block {block} after step {saved.step}")
            right = [array.tobytes() for array in arrays] == [slot[place].tobytes() for slot in saved.slots]
            if not right or tuple(saved.scalars[block]) != numbers:
                raise Violated(f"{self.name} saved a wrong optimizer state for block {block}, version {saved.step}")
        begun = [rate for at, rate in saved.rates if at <= saved.step]
        if (begun[-1] if begun else None) != course.rate_at(saved.step):
            raise Violated(
                f"{self.name} saved {saved.rates} at step {saved.step}, where {course.rate_at(saved.step)} holds"
            )
        self._file = saved, training

    async def _load(self, loader: Loader, saved: Checkpoint, training: Training) -> None:
        """Load a checkpoint, replacing the model if it exists and creating it otherwise."""
        system = self._system
        if not system.offered(saved.step, saved.rates, training):
            return
        system.cluster.trace.add(self.name, f"loads version {saved.step}")
        try:
            async with asyncio.timeout(SAVE_S):
                model = await loader.run(
                    saved, training.spec.name, lambda _done, _total: None, replacement=Replacement.ANY
                )
        except TimeoutError:
            system.cluster.counts["load given up"] += 1
            return
        except (FailedPrecondition, NotFound) as refused:
            system.cluster.trace.add(self.name, f"could not load: {refused}")
            system.cluster.counts["load refused"] += 1
            return
        system.cluster.trace.add(self.name, f"loaded version {saved.step}, generation {model.generation}")
        system.cluster.counts["model loaded"] += 1
        if saved.unfinished is not None:
            system.cluster.counts["unfinished step loaded"] += 1
        if not model.open or system.course(model.model).first != saved.step:
            raise Violated(f"{self.name} loaded version {saved.step}, but the response was {model}")

    async def _delete(self, catalogue: Catalogue, model: Description) -> None:
        system = self._system
        system.cluster.trace.add(self.name, f"deletes model {model.model}")
        try:
            async with asyncio.timeout(SAVE_S):
                await catalogue.delete(model, force=True)
        except TimeoutError:
            system.cluster.counts["deletion given up"] += 1
        except FailedPrecondition, NotFound:
            system.cluster.counts["deletion refused"] += 1
        else:
            system.cluster.counts["model deleted"] += 1
