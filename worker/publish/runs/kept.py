"""Finds the kept versions of a run, on the servers or in its files, and opens them. This runs on an event loop."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import TypeVar

from paramserver.model.run_versions import labels_of
from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.concurrency.tasks import with_background
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.environment import STORAGE
from paramserver.worker.errors import CheckpointError, FailedPrecondition, Gone, InvalidArgument, NotFound
from paramserver.worker.publish.connection import PublishingContext, hold
from paramserver.worker.publish.runs.history import History, Version, find
from paramserver.worker.publish.runs.manifest import HISTORY_FORMAT, is_run, unframed
from paramserver.worker.publish.runs.reader import FileReader, RunReader, ServerReader
from paramserver.worker.publish.runs.storage import HISTORY, SERVERS, Storage, normalized, prefix_of

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Kept:
    """The versions of a run at one moment. `history` is None if the servers store the tensors."""

    name: str
    versions: tuple[Version, ...]
    history: History | None
    to: PublishingContext | None = None
    published: tuple[PublishedVersion, ...] = ()

    @classmethod
    async def of(cls, to: PublishingContext, name: str, published: tuple[PublishedVersion, ...]) -> Kept:
        """Raises NotFound or Gone if a newer version has replaced those in `published`."""
        versions = []
        for one in reversed(published):
            reader = ServerReader(to, await to.catalogue.hold(one.weights))
            if (fields := await reader.trailer(one.digest))["format"] == HISTORY_FORMAT:
                history = History.of(fields)
                return cls(name, history.versions, history, to, published)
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

    @classmethod
    def in_files(cls, name: str, location: str) -> Kept:
        """Read the list beside the files. `location` is the storage, or the run's directory in it. This blocks."""
        prefix, (parent, _, last) = prefix_of(name), location.rpartition("/")
        found = [one for one in Storage(location).names() if one.rsplit("-", 2)[0] + "-" == prefix]
        if not found and last.rsplit("-", 2)[0] + "-" == prefix:
            location, found = parent, [last]
        if len(found) > 1:
            cause = f"{location} has several runs named {name!r}: {', '.join(sorted(found))}"
            raise InvalidArgument(cause, "pass one of these directories as the storage")
        files = Storage(location, *found)
        numbers = [one.removeprefix(HISTORY) for one in files.names() if one.startswith(HISTORY)]
        for number in sorted(map(int, filter(str.isdecimal, numbers)), reverse=True):
            with contextlib.suppress(ValueError):  # The job was killed while it wrote this list.
                fields = unframed(memoryview(files.read(f"{HISTORY}{number}")), None)
                history = History.of(fields | {"location": location, "directory": files.directory})
                return cls(name, history.versions, history)
        raise NotFound(f"{location} has no version of run {name!r}", "check the name and the storage")

    def by_step(self) -> tuple[PublishedVersion, ...]:
        """Return one entry per kept step, for `read_published`."""
        if self.history is None:
            return self.published
        steps = sorted({one.step for one in self.versions if one.step <= self.versions[-1].step})
        return tuple(replace(self.published[-1], version=step) for step in steps)

    def files(self, storage: str | None) -> Storage:
        """Open the run's directory, in `storage` or in the storage that the environment names. This blocks.

        The servers' own record is followed only to a directory, and only if they run on this machine. Another user's
        job could otherwise make this process open any path or host.
        """
        assert self.history is not None
        recorded, directory = self.history.location, self.history.directory
        if self.to is None:
            return Storage(recorded, directory)
        places = [normalized(one) for one in (storage, os.environ.get(STORAGE)) if one and one != SERVERS]
        hosts = {node.address.rpartition(":")[0] for node in self.to.cluster.nodes.values()}
        if "://" not in recorded and hosts <= {"127.0.0.1", "localhost", "[::1]"}:
            places.append(recorded)
        for place in places:
            if (files := Storage(place, directory)).names():
                return files
        if recorded in places:
            cause = f"the files of run {self.name!r} are missing from {recorded}/{directory}"
            raise CheckpointError(cause, f"mount that storage, or set {STORAGE} to its new location")
        raise FailedPrecondition(
            f"run {self.name!r} keeps its versions in {recorded}",
            f"to allow access, pass that location or a copy of it as the storage, or set {STORAGE} to it",
        )

    async def open(self, which: int | str | None, storage: str | None) -> RunReader:
        version = find(self.name, self.versions, which)
        if self.history is not None:
            return await run_in_thread(lambda: FileReader(self.files(storage), version))
        assert self.to is not None
        one = self.published[self.versions.index(version)]
        return await ServerReader.open(self.to, one.weights, one.digest)


async def read_published(
    to: PublishingContext, name: str, version: PublishedVersion, read: Callable[[RunReader], Awaitable[T]]
) -> T:
    """Call `read` with the step of `version`. Raises Gone or NotFound if that has expired."""

    async def work() -> T:
        kept = await Kept.of(to, name, (version,))
        try:
            return await read(await kept.open(version.version, None))
        except CheckpointError:
            find(name, (await Kept.on_servers(to, name)).versions, version.version)
            raise

    return await with_background(work(), hold(to, version.weights))
