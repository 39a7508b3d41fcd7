"""Reads a whole model at one step while it is being trained (R4 pinned-step).

Invariants: every block is returned at version `step`, weights and the optimizer's state alike, however far training
goes meanwhile; the pin, which has the servers keep that version, is always released, at the latest by the end of its
lease. Must not know: files, threads.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass

import numpy as np

from paramserver.wire.layout import FLOAT, Flat, Layout
from paramserver.wire.records import Record
from paramserver.worker.checkpoint.contents import Checkpoint, initial_scalars
from paramserver.worker.cluster.catalogue import Catalogue, Description, PinGrant
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.rank_values import RankValues
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.callbacks import Progress
from paramserver.worker.concurrency.tasks import beside
from paramserver.worker.errors import FailedPrecondition, NotFound, ParameterServerError
from paramserver.worker.pull.puller import Puller, Want
from paramserver.worker.pull.replicas import Replicas
from paramserver.worker.spec import check_trained
from paramserver.worker.transport.network import Network

SAVE_TIMEOUT_S = 600.0
"""Default budget of a save."""
RENEWALS_A_LEASE = 4
RELEASE_TIMEOUT_S = 5.0
"""How long releasing the pin may take. If it takes longer, the end of its lease releases it."""
SMALLEST_LEASE_MS = 100


@dataclass(frozen=True, slots=True)
class Saved:
    """`step`: the version that the file holds; `size`: its bytes."""

    path: str
    step: int
    size: int


class Saver:
    """Saves one model, once."""

    def __init__(
        self, *, network: Network, cluster: Cluster, routes: Routes, catalogue: Catalogue, replicas: Replicas | None
    ) -> None:
        self._network = network
        self._cluster = cluster
        self._routes = routes
        self._catalogue = catalogue
        self._replicas = replicas
        self._puller: Puller | None = None
        self.weights_only = False
        """Whether to leave out the state of the optimizer and of the ranks."""
        self.step: int | None = None
        self.model: Description | None = None
        """The model that is saved."""

    def why(self) -> str:
        if self._puller is None:
            return self._catalogue.problem
        problems = [f"group {group}: {problem}" for group, problem in sorted(self._puller.problems.items())]
        return "; ".join([f"version {self.step} is awaited", *problems])

    async def run(self, name: str, step: int | None, progress: Progress) -> Checkpoint:
        """Read the model. `progress(bytes so far, bytes in all)` is called on the event loop, first with 0 once the
        version is pinned. Has no time limit of its own: the caller cancels it. Raises FailedPrecondition when the pin's
        lease ended."""
        model = self.model = await self._catalogue.describe(name)
        check_trained(model.spec)
        if not model.open:
            raise FailedPrecondition(f"model {name!r} has no values yet", "wait until it was initialised")
        pin = await self._catalogue.pin(model, step)

        async def rates() -> tuple[tuple[int, float], ...]:
            # A new learning rate that holds from an earlier step may have become final meanwhile.
            return (await self._catalogue.describe_again(model)).rates

        return await self.read(model, pin, progress, rates)

    async def read(
        self,
        model: Description,
        pin: PinGrant,
        progress: Progress,
        rates: Callable[[], Awaitable[tuple[tuple[int, float], ...]]],
    ) -> Checkpoint:
        """Read a version that is pinned, and release it. `rates()`: asked when it was read. As `run` otherwise."""
        self.model = model
        async with self._released(model, pin):
            self.step = pin.step
            pulling = self._pull(model, pin, progress)
            weights, slots, scalars, records = await beside(pulling, self._keep(model, pin))
            known = await rates()
        return Checkpoint(
            spec=model.spec,
            step=pin.step,
            weights=weights,
            slots=slots,
            scalars=scalars,
            records=records,
            rates=needed_rates(known, pin.step),
            origin=f"cluster {self._cluster.identity.hex()}, model {model.model}, generation {model.generation}",
        )

    async def _pull(
        self, model: Description, pin: PinGrant, progress: Progress
    ) -> tuple[Flat, tuple[Flat, ...], np.ndarray, tuple[Record, ...]]:
        layout = Layout(model.spec)
        slots = 0 if self.weights_only else len(model.spec.optimizer.slots)
        parts = [np.zeros(layout.elements, FLOAT) for _ in range(1 + slots)]
        total, done = FLOAT.itemsize * (layout.elements + slots * layout.trained_elements), 0
        progress(done, total)

        def arrived(size: int) -> None:
            nonlocal done
            done += size
            progress(done, total)

        self._puller = Puller(
            network=self._network,
            cluster=self._cluster,
            routes=self._routes,
            model=lambda: model,
            layout=layout,
            replicas=self._replicas,
            arrived=arrived,
            unknown=lambda: self._catalogue.check_exists(model),
        )
        scalars = initial_scalars(layout)
        numbers, tracked = min(1, scalars.shape[1]), False
        for place, part in enumerate(parts):
            want = Want(version=pin.step, part=place, pinned=True, numbers=numbers)
            blocks = range(layout.trained_blocks) if place and layout.trained_blocks < layout.blocks else None
            for block, one in (await self._puller.pull(want, part, blocks)).items():
                scalars[block, : len(one.scalars)] = one.scalars
                tracked |= one.records
        records: tuple[Record, ...] = ()
        if tracked and not self.weights_only:
            values = RankValues(self._network, self._cluster, self._routes, self._catalogue, model)
            records = await values.all(pin.step)
        return parts[0], tuple(parts[1:]), scalars, records

    @contextlib.asynccontextmanager
    async def _released(self, model: Description, pin: PinGrant) -> AsyncIterator[None]:
        try:
            yield
        finally:
            with contextlib.suppress(TimeoutError, ParameterServerError):
                async with asyncio.timeout(RELEASE_TIMEOUT_S):
                    await self._catalogue.release_pin(model, pin.pin)

    async def _keep(self, model: Description, pin: PinGrant) -> None:
        while True:
            await asyncio.sleep(max(pin.lease_ms, SMALLEST_LEASE_MS) / RENEWALS_A_LEASE / 1000)
            try:
                await self._catalogue.renew(model, pin=pin.pin)
            except NotFound:
                raise
            except FailedPrecondition as error:
                raise FailedPrecondition(
                    f"version {pin.step} is pinned no more: {error.cause}",
                    "the pin's lease ended while this process stood still or was cut off, or it was held for half an "
                    "hour; save again",
                ) from None
            except ParameterServerError:
                continue


def needed_rates(rates: tuple[tuple[int, float], ...], step: int) -> tuple[tuple[int, float], ...]:
    """The changes of the learning rate that a checkpoint at `step` needs, by step: the last one up to `step`, and all
    later ones. `rates`: in the order in which the changes were made."""
    latest = sorted(dict(rates).items())
    begun = [one for one in latest if one[0] <= step]
    return (*begun[-1:], *(one for one in latest if one[0] > step))
