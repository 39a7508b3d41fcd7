"""Finds the kept versions of a run, on the servers or in its files, and opens them. This runs on an event loop."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from paramserver.errors import CheckpointError, Gone, InvalidArgument, NotFound
from paramserver.model.run_versions import labels_of
from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.concurrency.tasks import with_background
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.publish.connection import PublishingContext, hold
from paramserver.worker.publish.runs.history import History, Version, find
from paramserver.worker.publish.runs.lists import locate
from paramserver.worker.publish.runs.manifest import HISTORY_FORMAT, is_run
from paramserver.worker.publish.runs.reader import FileReader, RunReader, ServerReader
from paramserver.worker.publish.runs.storage import Storage


@dataclass(frozen=True, slots=True)
class Kept:
    """The versions of a run at one moment. `history` is None if the servers store the tensors."""

    name: str
    versions: tuple[Version, ...] = ()
    history: History | None = None
    to: PublishingContext | None = None
    published: tuple[PublishedVersion, ...] = ()
    local: bool = False
    """Whether the servers run on this machine, so that the directory which they have recorded may be opened."""

    @classmethod
    async def of(cls, to: PublishingContext, name: str, published: tuple[PublishedVersion, ...]) -> Kept:
        """Raises NotFound or Gone if a newer version has replaced those in `published`."""
        versions = []
        for one in reversed(published):
            reader = ServerReader(to, await to.catalogue.hold(one.weights))
            if (fields := await reader.trailer(one.digest))["format"] == HISTORY_FORMAT:
                history = History.of(fields)
                hosts = {node.address.rpartition(":")[0] for node in to.cluster.nodes.values()}
                return cls(name, history.versions, history, to, published, hosts <= {"127.0.0.1", "localhost", "[::1]"})
            time = next((label.time for label in labels_of(reader.model.spec)[0]), None)
            versions.append(Version(one.version, one.size, time, one.digest.hex()))
        return cls(name, tuple(reversed(versions)), None, to, published)

    @classmethod
    async def on_servers(cls, to: PublishingContext, name: str) -> Kept:
        while True:
            published = (await to.catalogue.describe(name)).published
            if not is_run(published):
                raise InvalidArgument(f"{name!r} is not a run, or has no version yet", "see `paramserver model list`")
            with contextlib.suppress(NotFound, Gone):
                return await cls.of(to, name, published)

    def in_storage(self, storage: str | None) -> Kept:
        """Replace what the servers report with the storage's own list, if there is one. This blocks."""
        on_servers = {one.digest for one in self.versions if not one.path}
        found = locate(self.name, storage, self.history, local=self.local) if storage or not on_servers else None
        if found is None or (on_servers and (found.headless or found.identity not in on_servers)):
            return self
        return replace(self, versions=found.versions, history=found)

    def by_step(self) -> tuple[PublishedVersion, ...]:
        """Return one entry per kept step, for `read_published`."""
        if self.history is None:
            return self.published
        steps = sorted({one.step for one in self.versions if one.step <= self.versions[-1].step})
        return tuple(replace(self.published[-1], version=step) for step in steps)

    @property
    def files(self) -> Storage:
        """The run's directory. Use it only on a result of `in_storage`, which checks that it may be opened."""
        assert self.history is not None
        return Storage(self.history.location, self.history.directory)

    async def open(self, version: Version) -> RunReader:
        if self.history is not None:
            return await run_in_thread(lambda: FileReader(self.files, version))
        assert self.to is not None
        one = self.published[self.versions.index(version)]
        return await ServerReader.open(self.to, one.weights, one.digest)


async def read_published[T](
    to: PublishingContext, name: str, version: PublishedVersion, read: Callable[[RunReader], Awaitable[T]]
) -> T:
    """Call `read` with the step of `version`. Raises Gone or NotFound if that has expired."""

    async def work() -> T:
        kept = await Kept.of(to, name, (version,))
        wanted, stored = find(name, kept.versions, version.version), kept
        try:
            stored = await run_in_thread(lambda: kept.in_storage(None))
            return await read(await stored.open(wanted))
        except CheckpointError:
            find(name, (await Kept.on_servers(to, name)).versions, version.version)
            if all(one.path != wanted.path for one in stored.versions):
                cause = f"the servers list step {wanted.step} of run {name!r}, but its storage no longer does"
                raise CheckpointError(cause, "start the run's job with these servers, which updates them") from None
            raise

    return await with_background(work(), hold(to, version.weights))
