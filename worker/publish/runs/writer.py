"""Uploads the versions of a run, and makes each visible with one command (J1 complete-versions, J2 one-job).

Rank 0 owns the `RunWriter`. On the servers, it creates a staging model, every rank calls `send` for its own blocks, and
rank 0 commits. In files, every rank writes its share, and rank 0 then publishes a new list of versions
(J11 files-before-commit). This code runs on the client's event loop.
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from paramserver.common.checksum import digest
from paramserver.model.layout import Layout
from paramserver.model.run_versions import Label, tensor_name
from paramserver.model.versions import SEPARATOR
from paramserver.numerics.types import BLOCK_BYTES_MAX, FLOAT, Flat
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.concurrency.tasks import with_background
from paramserver.worker.environment import STORAGE
from paramserver.worker.errors import InvalidArgument, RankTaken, ResourceExhausted, SpecMismatch, Unavailable
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.publish.contents import Bytes
from paramserver.worker.publish.publishing import Publishing, Retention
from paramserver.worker.publish.runs.history import KEEP, History, Version, find, named, rolled_back, thinned
from paramserver.worker.publish.runs.kept import Kept
from paramserver.worker.publish.runs.manifest import LAYOUT, Manifest, is_run, unframed
from paramserver.worker.publish.runs.storage import (
    HISTORY,
    MANIFEST,
    SERVERS,
    SHARE,
    VERSION,
    Storage,
    normalized,
    prefix_of,
)
from paramserver.worker.publish.staging import Staging, weights_spec
from paramserver.worker.push.initial_values import Sender


class RunWriter(Publishing):
    """Holds the lease on a run's name. `storage` and `keep` are the arguments of `Run`."""

    kept: Kept

    def __init__(self, to: PublishingContext, name: str, storage: str | None = None, keep: int | None = None) -> None:
        super().__init__(to, name, Retention(versions=1, deltas=0))
        self._storage, self._wanted = storage, keep
        self.files: Storage | None = None
        """The run's directory, or None if new versions go to the servers."""
        self.uploads = 0
        """The number of versions that this writer has stored."""
        self._own: set[bytes] = set()
        """The digests that the newest version may have: the last confirmed one, and those of unconfirmed commits."""
        self._unconfirmed: set[str] = set()
        """The paths of the versions that unconfirmed commits may still add."""

    async def start(self) -> None:
        """Take the lease, and read the list of versions. Raises RankTaken or SpecMismatch."""
        await self.open()
        # Read the versions only now, because the previous job could commit until this one had the lease.
        published = (await self._to.catalogue.describe_again(self._model)).published
        self._own = {one.digest for one in published[-1:]}
        self.kept = await Kept.of(self._to, self.name, published)

    def choose_storage(self) -> None:
        """Set `files`. An existing run stays where it is, unless `storage` moves it off the servers. This blocks."""
        wanted = self._storage or (None if self.kept.versions else os.environ.get(STORAGE))
        if self.kept.history is not None:
            self.files = self.kept.files(wanted)
            if wanted and self.files.location != normalized(wanted):
                cause = f"run {self.name!r} keeps its versions in {self.files.location}, not in {wanted}"
                raise InvalidArgument(cause, "omit storage=, or copy the run's directory there first")
        elif wanted and wanted != SERVERS:
            self.files = Storage(normalized(wanted), prefix_of(self.name) + self._identity)

    @property
    def _identity(self) -> str:
        return f"{self._to.cluster.identity.hex()[:8]}-{self._model.model}"

    @property
    def lineage(self) -> str:
        """A value that changes when the run is rolled back, or deleted and created again."""
        return f"{self._identity}-{self.rollbacks}-{self.kept.history.rollbacks if self.kept.history else 0}"

    @property
    def keep(self) -> int:
        return self._wanted or (1 if self.files is None else KEEP)

    def _check_kind(self, published: tuple[PublishedVersion, ...]) -> None:
        if published and not is_run(published):
            raise SpecMismatch(f"{self.name!r} holds published weights, not a run", "give the run another name")

    def _taken(self, taken: RankTaken) -> RankTaken:
        return RankTaken(
            f"run {self.name!r} belongs to another job, {taken.holder or 'which is still alive'}",
            "stop one of the two jobs, or give this one another name",
            holder=taken.holder,
            lease_ends_ms=taken.lease_ends_ms,
        )

    async def stage(self, number: int, size: int, block_bytes: int, versions: Sequence[Version] = ()) -> Staging:
        """Create the staging model for `size` bytes. `versions` are the kept ones, if the bytes are a list of them."""
        self._check_lease()
        spec = weights_spec(f"{self.name}{SEPARATOR}{number}", size // FLOAT.itemsize, block_bytes)
        labels = [Label(one.step, one.size, int(one.time or 0)) for one in versions]
        tensor = replace(
            spec.tensors[0], name=tensor_name(labels or [Label(number, size, int(time.time()))], len(labels))
        )
        return Staging(self._to, await self._to.catalogue.load(replace(spec, tensors=(tensor,)), number, ()))

    async def check_room(self, step: int, size: int, block_bytes: int) -> None:
        """Raise unless there is room for the kept versions and the next one. Only the first upload checks this."""
        needed = self.keep + 1 - sum(not one.names and bool(one.path) == bool(self.files) for one in self.kept.versions)
        if self.uploads or needed < 2:
            return
        if self.files is None:
            reserved: list[Staging] = []
            try:
                for at in range(needed):
                    reserved.append(await self.stage(step + 1 + at, size, block_bytes))
            finally:
                for one in reserved:
                    await one.give_up()
        elif (free := await self._to.aside(self.files.free_bytes)) is not None and free < needed * size:
            cause = f"{self.files.location} has {free:,} bytes free"
            raise ResourceExhausted(cause, "free some space, lower keep=, or choose another storage=")

    async def stored_step(self) -> int:
        """Return the step of the newest version, or 0. Raises RankTaken if another job has stored that version."""
        published = (await self._to.catalogue.describe_again(self._model)).published
        if published and published[-1].digest not in self._own:
            raise RankTaken(
                f"another job has taken over run {self.name!r}, and has stored step {published[-1].version}",
                "this job's state was not stored; start it again to continue from that step",
            )
        if self.files is not None and published != self.kept.published:  # The response to a commit was lost.
            self.kept = await Kept.of(self._to, self.name, published)
        return published[-1].version if published else 0

    async def commit(self, staging: Staging, step: int, digest: bytes) -> None:
        """Make the staging model the newest version. The servers first confirm that it has all its blocks."""
        await self._under_lease(partial(self._publish, staging, step, digest))
        self.uploads += 1

    async def _publish(
        self, staging: Staging, number: int, digest: bytes, lease_epoch: int
    ) -> tuple[PublishedVersion, ...]:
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
            keep=self.keep if self.files is None else 1,
            weights=staging.model,
            weights_epoch=staging.epoch,
        )
        published = (await self._to.catalogue.publish(command)).published
        self._own = {digest}
        return published

    # --- versions in files

    def new_path(self, step: int) -> str:
        self._check_lease()
        return f"{step}-{self.lease_epoch}-{secrets.token_hex(4)}"

    async def add(self, path: str, manifest: Manifest, names: Sequence[str] = (), metric: float | None = None) -> None:
        """Commit a version whose files are durable.

        A later holder of the lease may delete unlisted files, so this fails if the lease in `path` has ended.
        """
        version = Version(manifest.step, manifest.size, time.time(), digest([manifest.to_bytes()]).hex(), path)
        self._unconfirmed.add(path)
        await self._change(lambda old: thinned(named([*old, version], names, metric), self.keep), _epoch_of(path))
        self.uploads += 1

    async def name_newest(self, names: Sequence[str], metric: float | None) -> None:
        await self._change(lambda old: named(old, names, metric))

    async def return_to(self, which: int | str) -> Version:
        """Make a kept version the newest one. Raises Gone."""
        version = find(self.name, self.kept.versions, which)
        if self.files is None:
            await self.roll_back(version.step)
        else:
            await self.kept.open(which, self._storage)  # Do not drop good versions in favor of a missing one.
            await self._change(lambda old: rolled_back(old, version), rollbacks=1)
        return version

    async def _change(
        self, change: Callable[[Sequence[Version]], Sequence[Version]], only_under: int = 0, rollbacks: int = 0
    ) -> None:
        async def attempt(lease_epoch: int) -> None:
            assert self.files is not None
            if only_under not in (0, lease_epoch):
                raise Unavailable("the run's lease expired during the upload")
            number = await self.stored_step()
            old = self.kept.history or History("", self.files.directory, number=number)
            new = replace(
                old.next(change(old.versions)), location=self.files.location, rollbacks=old.rollbacks + rollbacks
            )
            data = np.frombuffer(new.to_bytes(), np.uint8)
            staging = await self.stage(new.number, data.size, BLOCK_BYTES_MAX, new.versions)
            try:
                await with_background(staging.send(data.view(FLOAT)), staging.keep())
                published = await self._publish(staging, new.number, digest([data.data]), lease_epoch)
            except BaseException:
                await staging.give_up()
                raise
            self.kept, self._unconfirmed = Kept(self.name, new.versions, new, self._to, published), set()

        await self._under_lease(attempt)

    async def unlisted(self) -> Callable[[], None]:
        """Return a blocking function that copies the list of versions to the storage, and deletes all other files.

        It spares the files of later leases, so it is harmless even if another job has taken over by the time it runs.
        """
        epoch, files = self.lease_epoch, self.files
        await self.stored_step()
        history = self.kept.history
        spared = {one.path for one in self.kept.versions} | self._unconfirmed

        def tidy() -> None:
            assert files is not None
            names, number = files.names(), history.number if history else 0
            if history is not None:
                own, data = f"{HISTORY}{number}", history.to_bytes()
                if own not in names or files.read(own) != data:
                    files.write(own, data)
            for name in names:
                listed = name.removeprefix(HISTORY)
                old_list = name.startswith(HISTORY) and listed.isdecimal() and int(listed) < number
                if old_list or (name not in spared and 0 < _epoch_of(name) <= epoch):
                    files.remove(name)

        return tidy


def _epoch_of(path: str) -> int:
    return int(found[1]) if (found := VERSION.fullmatch(path)) else 0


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


async def write_bytes(
    to: PublishingContext,
    name: str,
    data: Bytes,
    expected: bytes | None,
    storage: str | None = None,
    *,
    new: bool = False,
) -> None:
    """Store a complete version, unless the run has already reached its step. With `new`, the run must have none."""
    manifest, writer = Manifest.of(unframed(data.data, expected)), RunWriter(to, name, storage)
    await writer.start()
    try:
        if new and writer.kept.versions:
            raise SpecMismatch(f"run {name!r} already exists", "choose another name, or delete that run")
        if writer.kept.versions and writer.kept.versions[-1].step >= manifest.step:
            return
        await to.aside(writer.choose_storage)
        if (files := writer.files) is None:
            staging = await writer.stage(manifest.step, data.size, manifest.block_bytes)
            await with_background(staging.send(data.view(FLOAT)), staging.keep())
            await writer.commit(staging, manifest.step, digest([manifest.to_bytes()]))
            return
        path, end = writer.new_path(manifest.step), len(manifest.digests) * manifest.block_bytes
        await to.aside(partial(files.write, f"{path}/{SHARE}0", data.data[:end]))
        await to.aside(partial(files.write, f"{path}/{MANIFEST}", data.data[end:]))
        await writer.add(path, manifest)
        await to.aside(await writer.unlisted())
    finally:
        await writer.close()


async def roll_back(to: PublishingContext, name: str, which: int | str, storage: str | None) -> Version:
    """Make a kept version the newest one. Raises RankTaken while a job is running."""
    in_files = (await Kept.on_servers(to, name)).history is not None
    writer = RunWriter(to, name, storage if in_files else None)
    await writer.start()
    try:
        await to.aside(writer.choose_storage)
        version = await writer.return_to(which)
        if in_files:
            await to.aside(await writer.unlisted())
        return version
    finally:
        await writer.close()
