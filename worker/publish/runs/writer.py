"""Holds a run's lease, and publishes each version with one command (J1 complete-versions, J2 one-job).

Rank 0 owns the `RunWriter`. It creates a staging model, every rank calls `send` for its own blocks, and rank 0 commits.
For a run in files, it publishes only a copy of the list. This code runs on the client's event loop.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from paramserver.common.checksum import digest
from paramserver.errors import RankTaken, SpecMismatch
from paramserver.model.layout import Layout
from paramserver.model.run_versions import Label, tensor_name, tensors_of
from paramserver.model.versions import SEPARATOR
from paramserver.numerics.types import BLOCK_BYTES_MAX, FLOAT, Flat
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.concurrency.tasks import with_background
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.publish.contents import Bytes
from paramserver.worker.publish.publishing import Publishing, Retention
from paramserver.worker.publish.runs.history import History, Version
from paramserver.worker.publish.runs.kept import Kept
from paramserver.worker.publish.runs.manifest import LAYOUT, is_run
from paramserver.worker.publish.staging import Staging, weights_spec
from paramserver.worker.push.initial_values import Sender


class RunWriter(Publishing):
    """Holds the lease on a run's name."""

    kept: Kept
    """What the servers had when the lease was taken."""

    def __init__(self, to: PublishingContext, name: str) -> None:
        super().__init__(to, name, Retention(versions=1, deltas=0))
        self.number = 0
        """The highest number that may have been published."""
        self._own: set[bytes] = set()
        """The digests that the newest version may have: the last confirmed one, and those of unconfirmed commits."""

    async def start(self) -> None:
        """Take the lease, and read the list of versions. Raises RankTaken or SpecMismatch."""
        await self.open()
        # Read the versions only now, because the previous job could commit until this one had the lease.
        published = (await self._to.catalogue.describe_again(self._model)).published
        self._own = {one.digest for one in published[-1:]}
        self.kept = await Kept.of(self._to, self.name, published)
        self.number = self.kept.history.number if self.kept.history else max([0, *(one.version for one in published)])

    @property
    def lineage(self) -> str:
        return f"{self._to.cluster.identity.hex()[:8]}-{self._model.model}-{self.rollbacks}"

    def _check_kind(self, published: tuple[PublishedVersion, ...]) -> None:
        if published and not is_run(published):
            raise SpecMismatch(f"{self.name!r} holds published weights, not a run", "give the run another name")

    def _taken(self, taken: RankTaken) -> RankTaken:
        return RankTaken(
            f"run {self.name!r} belongs to another job, {taken.holder or 'which is still alive'}",
            "stop one of the two jobs, or give this one another name",
            holder=taken.holder,
            holder_name=taken.holder_name,
            lease_ends_ms=taken.lease_ends_ms,
        )

    async def stage(
        self,
        number: int,
        size: int,
        block_bytes: int,
        versions: Sequence[Version] = (),
        private: Sequence[Sequence[int]] = (),
    ) -> Staging:
        """Create the staging model for `size` bytes. `versions` are the kept ones, if the bytes are a list of them.

        `private` has the offset and the size of each piece whose blocks the servers must keep from readers.
        """
        self._check_lease()
        spec = weights_spec(f"{self.name}{SEPARATOR}{number}", size // FLOAT.itemsize, block_bytes)
        labels = [Label(one.step, one.size, int(one.time or 0)) for one in versions]
        label = tensor_name(labels or [Label(number, size, int(time.time()))], len(labels))
        places = [range(at // FLOAT.itemsize, -(-(at + count) // FLOAT.itemsize)) for at, count in private]
        tensors = tensors_of(label, spec.parameters, places)
        return Staging(self._to, await self._to.catalogue.load(replace(spec, tensors=tensors), number, ()))

    async def check_room(self, count: int, step: int, size: int, block_bytes: int) -> None:
        """Raise unless the servers have room for `count` versions."""
        reserved: list[Staging] = []
        try:
            for at in range(count):
                reserved.append(await self.stage(step + 1 + at, size, block_bytes))
        finally:
            for one in reserved:
                await one.give_up()

    async def stored_step(self) -> int:
        """Return the step of the newest version, or 0. Raises RankTaken if another job has stored that version."""
        published = (await self._to.catalogue.describe_again(self._model)).published
        if published and published[-1].digest not in self._own:
            raise RankTaken(
                f"another job has taken over run {self.name!r}, and has stored step {published[-1].version}",
                "this job's state was not stored; start it again to continue from that step",
            )
        return published[-1].version if published else 0

    async def commit(self, staging: Staging, step: int, digest: bytes, keep: int) -> None:
        """Make the staging model the newest version. The servers first confirm that it has all its blocks."""
        await self._under_lease(partial(self._publish, staging, step, digest, keep))

    async def _publish(self, staging: Staging, number: int, digest: bytes, keep: int, lease_epoch: int) -> None:
        # An expired lease is claimed again automatically, so holding it does not prove that no other job has run.
        await self.stored_step()
        self._own.add(digest)
        command = pb.PublishVersion(
            model=self._model.model,
            generation=self._model.generation,
            lease_epoch=lease_epoch,
            version=number,
            digest=digest,
            layout=LAYOUT,
            size=staging.elements * FLOAT.itemsize,
            keep=keep,
            weights=staging.model,
            weights_epoch=staging.epoch,
        )
        await self._to.catalogue.publish(command)
        self._own = {digest}

    async def report(self, history: History) -> None:
        """Publish a copy of the storage's list, for subscribers, `status` and the metrics."""

        async def attempt(lease_epoch: int) -> None:
            above = replace(history, number=self.number).next(history.versions).number
            self.number = number = history.number if history.number > self.number else above
            data = np.frombuffer(replace(history, number=number).to_bytes(), np.uint8)
            staging = await self.stage(number, data.size, BLOCK_BYTES_MAX, history.versions)
            try:
                await with_background(staging.send(data.view(FLOAT)), staging.renew())
                await self._publish(staging, number, digest([data.data]), 1, lease_epoch)
            except BaseException:
                await staging.give_up()
                raise

        await self._under_lease(attempt)


async def send(
    to: PublishingContext, model: int, epoch: int, first: int, data: Bytes, progress: Callable[[int], None]
) -> None:
    """Upload `data` into a staging model, beginning at block `first`. `progress` is called for each stored block."""
    described = await to.catalogue.describe(model=model)
    layout, size = Layout(described.spec), described.spec.block_bytes
    if blocks := range(first, first - (-data.size // size)):
        scalars = np.empty((layout.blocks, 0), np.float64)
        sender = Sender(to.cluster, described, epoch, to.catalogue, scalars=scalars, stored=progress, blocks=blocks)
        values: Any = _Shifted(data.view(FLOAT), layout.block_slice(first).start)
        await sender.send(to.network, to.routes, values, layout)


class _Shifted:
    """A part of a flat array, which is sliced with offsets into the complete array."""

    def __init__(self, values: Flat, start: int) -> None:
        self._values, self._start = values, start

    def __getitem__(self, place: slice) -> Flat:
        return self._values[place.start - self._start : place.stop - self._start]
