"""Waits for a published version and downloads it, completely or as deltas, on the client's event loop.

`subscriber.py` describes the order of versions, and has the public class that uses this reader.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TypeVar

import numpy as np

from paramserver.common.listing import listed
from paramserver.errors import (
    Gone,
    InvalidArgument,
    NotFound,
    ProtocolError,
)
from paramserver.model.fragments import names_of
from paramserver.model.layout import Layout
from paramserver.model.spec import Mode, NonFinite
from paramserver.model.versions import FLOWER_STATE, PARTS, SEPARATOR, may_be_published, part_name, rests_on
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.cluster.catalogue import Description, PublishedVersion
from paramserver.worker.cluster.fragments import fragments_of
from paramserver.worker.concurrency.tasks import all_of, with_background
from paramserver.worker.publish.connection import PublishingContext, hold
from paramserver.worker.publish.contents import Fingerprint, NamedTensors, packed, written
from paramserver.worker.publish.deltas import WORTH, Delta
from paramserver.worker.publish.held import VersionCache
from paramserver.worker.publish.runs.kept import Kept, read_published
from paramserver.worker.publish.runs.manifest import is_run
from paramserver.worker.publish.runs.reader import read_weights
from paramserver.worker.publish.weights import Weights
from paramserver.worker.pull.puller import Puller, PullTarget
from paramserver.worker.types.tensors import Tensors

T = TypeVar("T")

NEWS_WAIT_MS = 2000
"""How long a server may hold a long-poll request for a newer version."""
LOOK_S = 0.05
"""The initial polling interval for a trained model's next step, and for a model that does not exist yet."""
LOOK_S_MAX = 1.0
"""The maximum polling interval. A hundred readers may be waiting for a trainer that starts late or has slow steps."""
IDLE_S = 0.1
"""After this long without a new version, a reader prepares its buffer for the next one."""
NOTHING = (0, 0)
"""A value below every real (epoch, version)."""


class VersionReader:
    """Reads the versions of one name, on an event loop."""

    def __init__(self, to: PublishingContext, name: str) -> None:
        self.name = name
        self.seen = NOTHING
        """The (epoch, version) that the caller received last."""
        self.seen_edits = 0
        """The number of edits of rows in that version. An edit makes a version new without changing its number."""
        self._delivered: Mapping[str, Fingerprint] = {}
        """The type, shape and digest of each tensor in that version."""
        self._delivering = threading.Lock()
        self.state = ""
        """What the reader is waiting for, as text for error messages."""
        self._problems: Mapping[int, str] = {}
        """For each Raft group, the problem that is delaying the current read."""
        self._to = to
        self._held = VersionCache()
        self._turn = asyncio.Lock()
        """Allows only one read at a time, because the cache `_held` can return only the version that was read last."""
        self._taking = threading.Lock()
        """Protects `_held` while a trained model is read. The callers' threads, and not the event loop, put that
        model's weights into the cache.
        """
        self.deltas = 0
        """The number of versions that arrived as deltas."""
        self.received = 0
        """The total bytes of weights and deltas received."""
        self.models = [name]
        """The names of the trained models to read: `name` itself, or the fragments of a DiLoCo run."""
        self._model = 0
        """The model's id in the most recent response."""
        self._known: dict[int, Description] = {}
        """The descriptions of the internal models that store the newest version, by id. The servers are already keeping
        these models for this reader, so it can download them without asking first.
        """
        self._parts: list[VersionReader] = []

    def why(self) -> str:
        """Return what the reader is waiting for and what delays it, for error messages."""
        return "; ".join([self.state, *(f"group {group}: {said}" for group, said in sorted(self._problems.items()))])

    def deliver(self, weights: Weights) -> Weights:
        """Record that the caller receives `weights`, and fill in `weights.changed`.

        Call this on the caller's thread or event loop, once a timeout or cancellation can no longer discard the result.
        """
        tensors = weights._contents.fingerprints()
        with self._delivering:
            before, self._delivered = self._delivered, tensors
            self.seen, self.seen_edits = (weights.epoch, weights.version), weights._edits
        weights.changed = tuple(sorted(name for name, one in tensors.items() if before.get(name) != one))
        return weights

    async def pull(self, version: int | None, min_version: int, newer_than: tuple[int, int]) -> Weights | None:
        """Wait for a matching version and read it. Pass the result to `deliver`.

        Return None if the name refers to a model that is trained on the servers.
        """
        catalogue, known = self._to.catalogue, newer_than
        wait_ms = 0 if newer_than == NOTHING else NEWS_WAIT_MS
        look_s = LOOK_S
        while True:
            try:
                models = [self.name]
                asked = catalogue.published(self.name, known, wait_ms)
                described = await (with_background(asked, self._catch_up()) if wait_ms else asked)
            except NotFound as error:
                if not (fragments := await fragments_of(catalogue, self.name)):
                    self.state = error.cause
                    await asyncio.sleep(look_s)
                    look_s = min(2 * look_s, LOOK_S_MAX)
                    continue
                described, models = fragments[0], [one.spec.name for one in fragments]
            self.models = models
            # A new model id usually means that the name was deleted and recreated, which restarts the versions. Loading
            # a checkpoint also changes the id. But a load raises the generation, which serves as the epoch, so the
            # versions keep their order.
            loaded = described.spec.mode is not Mode.PUBLISHED and described.generation > self.seen[0]
            if self._model not in (0, described.model) and not loaded:
                newer_than = self.seen = NOTHING  # The name was deleted and recreated, so versions restart.
            self._model = described.model
            if described.spec.mode is not Mode.PUBLISHED:
                return None
            if not may_be_published(self.name):
                raise InvalidArgument(
                    f"{self.name!r} is an internal model that stores one version",
                    f"subscribe to {self.name.rpartition(SEPARATOR)[0]!r}, and select a version with pull(version=)",
                )
            published = described.published
            if version is not None and is_run(published):
                published = (await Kept.on_servers(self._to, self.name)).by_step()
            wanted = self._chosen(published, version, min_version, newer_than)
            if wanted is not None:
                try:
                    weights = await self._read(described, wanted)
                    return await self._joined(weights) if PARTS in weights else _without_state(weights)
                except NotFound, Gone:
                    self.state, self._problems = f"version {wanted.version} was replaced while it was read", {}
                    known = newer_than
                    continue
            newest = described.published[-1:]
            self.state = f"the newest version is {newest[0].version}" if newest else "nothing is published yet"
            known, wait_ms = (newest[0].epoch, newest[0].version) if newest else NOTHING, NEWS_WAIT_MS

    async def _catch_up(self) -> None:
        """Prepare the spare buffer for the next version. Pause first, because other readers on this machine may still
        be reading the last version.
        """
        await asyncio.sleep(IDLE_S)
        async with self._turn:
            await self._to.aside(self._held.catch_up)

    def _chosen(
        self,
        published: tuple[PublishedVersion, ...],
        version: int | None,
        min_version: int,
        newer_than: tuple[int, int],
    ) -> PublishedVersion | None:
        """Return the version to read, or None if it is not published yet. Raises Gone if it is no longer kept."""
        if not published:
            return None
        head = published[-1]
        if version is None:
            newer = (head.epoch, head.version) > newer_than
            return head if newer and head.version >= min_version else None
        there = [one for at, one in enumerate(published) if self._way(published, at) is not None]
        found = next((one for one in there if one.version == version), None)
        if found is None and version < head.version:
            kept = listed((one.version for one in there), ", ")
            raise Gone(
                f"version {version} of {self.name!r} is not kept", f"available versions: {kept}", version=head.version
            )
        return found

    def _way(self, published: tuple[PublishedVersion, ...], place: int) -> tuple[int, bool] | None:
        """Choose a base version, from which `published[place]` can be rebuilt by applying deltas.

        Return the index of the base, and whether the base is already cached. An uncached base must be downloaded in
        full. Return None if there is no usable base.
        """
        base = rests_on(published, place)
        deltas = 0
        for at in range(place, -1, -1):
            if published[at].digest == self._held.named:
                return at, True
            deltas += published[at].delta_size
            if not published[at].delta or (base is not None and deltas >= WORTH * published[place].size):
                break
        return None if base is None else (base, False)

    async def _read(self, described: Description, wanted: PublishedVersion) -> Weights:
        if is_run([wanted]):
            self.state = f"version {wanted.version} is being read"
            tensors = await read_published(self._to, self.name, wanted, read_weights)
            return Weights(tensors, wanted.version, wanted.epoch, wanted.digest.hex())
        async with self._turn:
            return await self._read_alone(described, wanted)

    async def _read_alone(self, described: Description, wanted: PublishedVersion) -> Weights:
        published, aside = described.published, self._aside
        place, self._known = published.index(wanted), {one.model: one for one in described.newest}
        while True:
            way = self._way(published, place)
            if way is None:
                raise Gone(f"version {wanted.version} of {self.name!r} is not kept", version=published[-1].version)
            start, held = way
            steps = published[start + 1 : place + 1]
            ordered = await (self._deltas(steps) if held else self._whole_and_deltas(published[start], steps))
            if (not held and not steps) or await aside(
                partial(self._held.lead_on, ordered, wanted.size, wanted.digest)
            ):
                self.deltas += held and len(steps) > 0
                contents = await aside(partial(self._held.taken, wanted.size))
                return Weights(contents, wanted.version, wanted.epoch, wanted.digest.hex())
            if not held:  # The base was just downloaded, so the caller cannot have modified it.
                raise ProtocolError(f"the deltas of version {wanted.version} of {self.name!r} do not match its digest")

    async def _whole_and_deltas(self, base: PublishedVersion, steps: Sequence[PublishedVersion]) -> list[Delta]:
        """Download `base` into the cache, and return the deltas of `steps`.

        The deltas are read first. Otherwise they could be deleted while a slow reader downloads the base, and the
        reader would start over forever.
        """
        if base.weights not in self._known:
            self._known[base.weights] = await self._to.catalogue.hold(base.weights)

        async def read() -> tuple[list[Delta], Flat]:
            return await self._deltas(steps), await self._bytes(base.weights, base.version, self._held.room)

        deltas, flat = await with_background(read(), hold(self._to, base.weights))
        await self._aside(partial(self._held.whole, flat, base.size, base.digest))
        return deltas

    async def _deltas(self, steps: Sequence[PublishedVersion]) -> list[Delta]:
        found: dict[int, Delta] = {}

        async def fetch(one: PublishedVersion) -> None:
            flat = await with_background(self._bytes(one.delta, one.version), hold(self._to, one.delta))
            found[one.delta] = await self._to.aside(partial(Delta, flat.view(np.uint8)[: one.delta_size]))

        await all_of(fetch(one) for one in steps)
        return [found[one.delta] for one in steps]

    async def _aside(self, function: Callable[[], T]) -> T:
        """Run a method of the cache `_held` in a thread.

        Cancelling this call does not stop the thread, which keeps using the cache. After a cancellation, `_held` is
        therefore replaced with a new cache.
        """
        try:
            return await self._to.aside(function)
        except asyncio.CancelledError:
            self._held = VersionCache()
            raise

    async def _joined(self, listed: Weights) -> Weights:
        """Read all parts of a version and combine them. `listed` holds the digests of the parts. Raises Gone."""
        digests = [bytes(one) for one in listed[PARTS]]
        if len(self._parts) != len(digests):
            self._parts = [VersionReader(self._to, part_name(self.name, at)) for at in range(len(digests))]
        found: dict[int, Weights] = {}

        async def read(at: int) -> None:
            found[at] = await self._parts[at].exactly(listed.version, digests[at])

        try:
            await all_of(read(at) for at in range(len(digests)))
        except Gone:
            # The parts have been rolled back, but the main name still lists them. The main name will be rolled back
            # shortly, so pause before the caller tries again.
            await asyncio.sleep(LOOK_S)
            raise
        contents = NamedTensors.joined([found[at]._contents for at in range(len(digests))])
        return Weights(contents, listed.version, listed.epoch, listed.digest)

    async def exactly(self, version: int, named: bytes) -> Weights:
        """Read the version with digest `named` without waiting for it. Raises Gone.

        For a version in parts, the result is only the list of part digests.
        """
        described = await self._to.catalogue.published(self.name, NOTHING, 0)
        wanted = next((one for one in described.published if (one.version, one.digest) == (version, named)), None)
        if wanted is None:
            raise Gone(f"version {version} of {self.name!r} was replaced")
        return await self._read(described, wanted)

    async def _bytes(self, number: int, version: int, room: Callable[[int], Flat] | None = None) -> Flat:
        """Download the internal model `number`, which stores a version or a delta. `room` allocates the buffer."""
        to = self._to
        model: Description = self._known.pop(number) if number in self._known else await to.catalogue.hold(number)
        layout = Layout(model.spec)
        flat = np.empty(layout.elements, FLOAT) if room is None else room(layout.elements)
        self.state = f"version {version} is being read"
        puller = Puller(
            network=to.network,
            cluster=to.cluster,
            routes=to.routes,
            model=lambda: model,
            layout=layout,
            replicas=to.replicas,
            unknown=lambda: to.catalogue.check_exists(model),
        )
        self._problems = puller.problems
        # A reader with nothing cached has just started. Its download gets a lower priority than those of readers that
        # are already following.
        joins = not self._held.named
        await puller.pull(PullTarget(patient=joins), flat)
        self.received += flat.nbytes
        return flat

    def trained(self, found: Sequence[tuple[Tensors, Description]]) -> Weights:
        """Convert a step of a trained model, or a round of all fragments of a DiLoCo run, to `Weights`."""
        arrays = {name: one[t.name] for one, model in found for t in model.spec.tensors for name in names_of(t)}
        made = packed(arrays, None, NonFinite.ALLOW) if arrays else written({})
        step, model = min(one.version for one, _ in found), found[0][1]
        with self._taking:
            self._held.whole(made.flat, made.size, made.named)
            contents = self._held.taken(made.size)
            self._model = model.model
        weights = Weights(contents, step, model.generation, made.named.hex())
        weights._card = model.spec.card
        return weights


def _without_state(weights: Weights) -> Weights:
    """Remove the training state that an older format of Flower runs stores among the weights."""
    if FLOWER_STATE not in weights or len(weights) == 1:  # Alone, the tensor is the version of `state_name`.
        return weights
    stored = weights._contents
    arrays = {name: (stored.tensors[name][0], stored.bits(name)[0]) for name in stored if name != FLOWER_STATE}
    contents = NamedTensors(written(arrays).raw)
    contents.fingerprints()  # Hash the tensors before a caller can modify them.
    return Weights(contents, weights.version, weights.epoch, weights.digest)
