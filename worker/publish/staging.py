"""Manages staging models, which receive the bytes of a version before readers can see it.

A staging model is created and filled in the same way as a model that is loaded from a checkpoint. Creating it takes
several consensus rounds, so the staging model for the next version is created while the trainer computes.

A staging model exists only while this process renews its lease. A staging model that does not become a version is
deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable

import numpy as np

from paramserver.errors import FailedPrecondition, NotFound, ParameterServerError, SpecMismatch
from paramserver.model.layout import Layout
from paramserver.model.spec import Mode, ModelSpec, NonFinite, TensorSpec
from paramserver.numerics.optimizers import Sgd
from paramserver.numerics.types import BLOCK_BYTES_MAX, FLOAT, Flat
from paramserver.worker.cluster.catalogue import LoadGrant
from paramserver.worker.concurrency.tasks import with_background
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.push.initial_values import Sender

RENEWALS_A_LEASE = 4
SMALLEST_LEASE_MS = 100
GIVE_UP_S = 5.0
ROOM = 1.25
"""The staging model for the next delta is created before that delta's size is known. It gets the size of the last
delta, multiplied by this factor.
"""


class Staging:
    """One staging model, which is either published or deleted."""

    def __init__(self, to: PublishingContext, grant: LoadGrant) -> None:
        self._to = to
        self._grant = grant
        self._layout = Layout(grant.model.spec)
        scalars = np.empty((self._layout.blocks, 0), np.float64)
        self._sender = Sender(to.cluster, grant.model, grant.epoch, to.catalogue, scalars=scalars)
        self.model = grant.model.model
        self.epoch = grant.epoch
        self.elements = grant.model.spec.parameters

    @classmethod
    async def made(cls, to: PublishingContext, name: str, version: int, elements: int) -> Staging:
        spec = weights_spec(name, elements, BLOCK_BYTES_MAX)  # Every block has a fixed cost, so use large blocks.
        try:
            return cls(to, await to.catalogue.load(spec, version, ()))
        except SpecMismatch:
            raise SpecMismatch(
                f"version {version} needs the name {name!r}, which another model has",
                "publish another version, or delete that model",
            ) from None

    async def send(self, flat: Flat) -> None:
        """Upload `flat`, and return when a majority has it. Raises FailedPrecondition if the staging model is gone."""
        if flat.size < self.elements:
            flat = np.concatenate([flat, np.zeros(self.elements - flat.size, FLOAT)])
        await self._sender.send(self._to.network, self._to.routes, flat, self._layout)

    def connect(self) -> None:
        """Open the connections for `send` in advance."""
        self._sender.connect(self._to.network, self._to.routes)

    async def renew(self) -> None:
        """Renew the lease until the servers report that the staging model was deleted or published."""
        while True:
            await asyncio.sleep(max(self._grant.lease_ms, SMALLEST_LEASE_MS) / RENEWALS_A_LEASE / 1000)
            try:
                await self._to.catalogue.renew(self._grant.model, initialization_epoch=self.epoch)
            except FailedPrecondition, NotFound:
                return
            except ParameterServerError:
                continue

    @property
    def broken(self) -> bool:
        return self._sender.broken

    async def close(self) -> None:
        """Close the connections that `connect` opened."""
        await self._sender.close()

    async def give_up(self) -> None:
        """Delete the staging model. If that fails or times out, the servers delete it when its lease expires."""
        await self.close()
        with contextlib.suppress(TimeoutError, ParameterServerError):
            async with asyncio.timeout(GIVE_UP_S):
                await self._to.catalogue.give_up_load(self._grant.model)


class PreparedBuffer:
    """A staging model that is created in the background.

    `filled` is the full copy of a version that was published as a delta, and is uploaded into the model. If `filled` is
    None, the model stays empty until the next version is sent.
    """

    def __init__(
        self, to: PublishingContext, name: str, version: int, elements: int, filled: Flat | None = None
    ) -> None:
        self._made: asyncio.Future[Staging | None] = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._make_and_keep(to, name, version, elements, filled))

    async def _make_and_keep(
        self, to: PublishingContext, name: str, version: int, elements: int, filled: Flat | None
    ) -> None:
        made: Staging | None = None
        try:
            made = await Staging.made(to, name, version, elements)
            if filled is None:
                made.connect()
            else:
                await with_background(made.send(filled), made.renew())
        # Do not report the error here. The publisher will try to create a staging model itself, and will see the error
        # then.
        except ParameterServerError:
            self._made.set_result(None)
            if made is not None:
                await made.give_up()
            return
        finally:
            if not self._made.done():
                self._made.set_result(made)
        await made.renew()
        self._made = asyncio.get_running_loop().create_future()
        self._made.set_result(None)
        await made.close()

    @property
    def ready(self) -> bool:
        return self._made.done()

    async def take(self) -> Staging | None:
        """Wait for the staging model and return it, or None on failure. The caller must then renew its lease."""
        try:
            await asyncio.wait([self._made])
            return self._made.result()
        finally:
            self._task.cancel()

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        if self._made.done() and (made := self._made.result()) is not None:
            await made.give_up()


async def kept(places: Iterable[Staging]) -> None:
    await asyncio.gather(*(place.renew() for place in places))


def weights_spec(name: str, elements: int, block_bytes: int) -> ModelSpec:
    """Return the spec of a model that stores opaque bytes, four per float32 element. Servers never compute on them."""
    return ModelSpec(
        name,
        (TensorSpec("bytes", (elements,)),),
        Sgd(0.0),
        1,
        non_finite=NonFinite.ALLOW,
        block_bytes=block_bytes,
        mode=Mode.PUBLISHED,
    )
