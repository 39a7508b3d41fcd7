"""Reads complete versions of published weights, and of models that are trained on the servers.

    subscriber = paramserver.Subscriber(client, "policy")
    weights = subscriber.pull(min_version=step - 4)
    for weights in subscriber.follow(): ...

Every result is a single version whose digest was verified (P1 whole-versions). Versions are ordered by (epoch, version
number). The epoch increases with each rollback and each change of tensor names, shapes or types. A subscriber never
returns an older version than before, unless the caller requests it (P2 never-backwards). Below, a "trained model" is a
model that is trained on the servers. Its version is its step, and its epoch is its generation, which increases when a
checkpoint is loaded.

`Subscriber` runs on the caller's thread, and `VersionReader` on the client's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

import numpy as np

from paramserver.common.listing import listed
from paramserver.model.fragments import names_of
from paramserver.model.layout import Layout
from paramserver.model.spec import Mode, NonFinite
from paramserver.model.versions import PARTS, SEPARATOR, may_be_published, part_name, rests_on
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.api.arguments import check_version
from paramserver.worker.cluster.catalogue import Description, PublishedVersion
from paramserver.worker.cluster.fragments import fragments_of, models_behind
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.concurrency.tasks import all_of, with_background
from paramserver.worker.errors import (
    Cancelled,
    DeadlineExceeded,
    FailedPrecondition,
    Gone,
    InvalidArgument,
    NotFound,
    ParameterServerError,
    ProtocolError,
    Unavailable,
)
from paramserver.worker.publish.connection import PublishingContext, connection_of, hold
from paramserver.worker.publish.contents import Fingerprint, NamedTensors, packed, written
from paramserver.worker.publish.deltas import WORTH, Delta
from paramserver.worker.publish.held import VersionCache
from paramserver.worker.publish.runs.kept import Kept, read_published
from paramserver.worker.publish.runs.manifest import is_run
from paramserver.worker.publish.runs.reader import read_weights
from paramserver.worker.publish.table_following import CACHE_ROWS, REFRESH_S, TableFollowing, start_edits, start_version
from paramserver.worker.publish.table_readers import TableReader
from paramserver.worker.publish.weights import Weights
from paramserver.worker.pull.puller import Puller, PullTarget
from paramserver.worker.push.gradients import Norms
from paramserver.worker.transport.retry import TIMEOUT_S_MAX
from paramserver.worker.types.consistency import LINEARIZABLE
from paramserver.worker.types.spec import check_name, check_no_tables

if TYPE_CHECKING:
    from paramserver.worker.api.client.client import Client
    from paramserver.worker.api.model.model import Model
    from paramserver.worker.types.tensors import Tensors

__all__ = ["Subscriber", "Weights"]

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

Waiting: TypeAlias = Generator[Future[Any] | float | Callable[[], Any], Any, T]
"""A generator that both blocking and asyncio code can run. It yields a future to wait for, a number of seconds to
sleep, or a slow function to call. The runner sends the result back into the generator.
"""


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
                    return await self._joined(weights) if PARTS in weights else weights
                except (NotFound, Gone):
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
        return Weights(contents, step, model.generation, made.named.hex())


class Subscriber:
    """Reads complete versions of published weights, or of a model that is trained on the servers.

    A subscriber needs no lease and no `close()`, and any number of them can read the same name. It never returns an
    older version after a newer one, unless you request that version or the model is replaced.

    Example:
        ```python
        subscriber = paramserver.Subscriber(client, "policy")
        for weights in subscriber.follow():
            model.load_state_dict(weights.torch())
        ```
    """

    def __init__(
        self,
        client: Client,
        name: str,
        *,
        cache_rows: int = CACHE_ROWS,
        refresh_interval: float = REFRESH_S,
        copy_tables: bool = False,
    ) -> None:
        """Create a subscriber without contacting the servers.

        Args:
            client: A connected client.
            name: The name of published weights or of a trained model. It does not have to exist yet.
            cache_rows: For a model with embedding tables, the number of rows to cache per table. `weights.tables` reads
                other rows from the servers.
            refresh_interval: How many seconds a cached row is used before it is read again. This limits the row's
                staleness. With `copy_tables`, it is the minimum time between two versions.
            copy_tables: Keep all rows in memory instead of caching some. Unless training is asynchronous, the rows and
                the dense weights of each version then come from the same step. Only changed and evicted rows are
                transferred. This option needs a worker's access token.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        check_name("name", name)
        self.name = name
        self._client = client
        self._calls = client._calls
        self._core = VersionReader(connection_of(client), name)
        self._trained: dict[str, Model] = {}
        self._tables = TableFollowing(connection_of(client), cache_rows, refresh_interval, copies=copy_tables)

    def pull(
        self, *, version: int | None = None, min_version: int | None = None, timeout: float | None = None
    ) -> Weights:
        """Return one version, and wait for it if necessary. By default this is the newest version.

        Args:
            version: Return exactly this version. A model with embedding tables raises `InvalidArgument`.
            min_version: Wait until the newest version is at least this one. Negative values are allowed, so you can
                pass `step - 4` from the first step on.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The version's arrays, in the shapes that were published.

        Raises:
            Gone: `version` is no longer kept.
            DeadlineExceeded: The timeout expired. The error reports what the call was waiting for.
            Closed: The client is closed.
            Forked: The client was created before a fork.
        """
        end = self._end(timeout)
        while True:
            found = self._calls.result(self._start_pull(version, min_version, NOTHING, timeout))
            with contextlib.suppress(NotFound):
                return self._core.deliver(found or self._result(self._step(version, min_version or 0, None, end)))
            timeout = self._left(end)

    def _end(self, timeout: float | None) -> float:
        return time.monotonic() + (self._calls.timeout_s if timeout is None else timeout)

    def _start_pull(
        self, version: int | None, min_version: int | None, newer_than: tuple[int, int], timeout: float | None
    ) -> Future[Weights | None]:
        """Validate the arguments, and start `VersionReader.pull` on the event loop."""
        if version is not None:
            check_version("version", version)
        if min_version is not None and not (isinstance(min_version, int) and min_version < 0):
            check_version("min_version", min_version)
        return self._start(self._core.pull(version, min_version or 0, newer_than), timeout)

    def follow(self, *, timeout: float | None = None) -> Iterator[Weights]:
        """Yield the newest version whenever there is a new one, and continue through server failures.

        Iteration starts with the current version, unless this subscriber has already returned it. Versions that are
        replaced while you work are skipped. After rows were written or deleted, the same step is yielded again.

        Args:
            timeout: Seconds to wait for each version. None waits forever.

        Yields:
            Each version's arrays, in the shapes that were published.

        Raises:
            DeadlineExceeded: No new version arrived within `timeout`.
            Closed: The client is closed.
            Forked: The client was created before a fork.
        """
        while True:
            end = None if timeout is None else time.monotonic() + timeout
            while True:
                left = self._left(end)
                try:
                    found = self._calls.result(self._start_pull(None, None, self._core.seen, left))
                    found = found or self._result(self._step(None, 0, self._seen_step, time.monotonic() + left))
                    break
                except (DeadlineExceeded, Unavailable, NotFound):
                    if end is not None and time.monotonic() >= end:
                        raise
                except Cancelled:
                    self._calls.check()  # Closing the client cancels a pull in flight.
                    raise
            yield self._core.deliver(found)

    def _left(self, end: float | None) -> float:
        """Return the timeout for one attempt.

        If there is no deadline, return the maximum timeout, because a download that times out must start over.
        """
        return TIMEOUT_S_MAX if end is None else max(0.001, end - time.monotonic())

    @property
    def _seen_step(self) -> tuple[int, int] | None:
        return self._core.seen if self._core.seen != NOTHING else None

    @property
    def lag(self) -> int:
        """The newest version number minus the last one that this subscriber returned.

        It is 0 if the subscriber is up to date, and at least 1 otherwise. Reading it sends a request to the servers.

        Raises:
            NotFound: The name does not exist.
            DeadlineExceeded: The servers did not respond within the client's timeout.
        """
        found = self._calls.result(self._start(models_behind(self._client._catalogue, self.name), None))
        described, self._core.models = found[0], [one.spec.name for one in found]
        recreated = self._core._model not in (0, described.model)
        if described.spec.mode is Mode.PUBLISHED:
            head = described.published[-1] if described.published else None
            newest = NOTHING if head is None else (head.epoch, head.version)
        else:
            try:
                newest = self._result(self._newest_step(self._end(None)))
            except NotFound:  # The open handles belonged to a deleted model of this name.
                newest = self._result(self._newest_step(self._end(None)))
            if newest == self._core.seen and self._result(self._edits(self._end(None))) > self._core.seen_edits:
                return 1
        return (
            0
            if newest <= self._core.seen and not (recreated and newest != NOTHING)
            else max(1, newest[1] - max(0, self._core.seen[1]))
        )

    # --- models that are trained on the servers, where the version is the step and the epoch is the generation

    def _step(
        self, version: int | None, min_version: int, newer_than: tuple[int, int] | None, end: float
    ) -> Waiting[Weights]:
        began, edits = time.monotonic(), 0

        def passed(model: Description) -> int:
            """Return the highest step that is too old for this request."""
            same = newer_than is not None and newer_than[0] == model.generation and edits <= self._core.seen_edits
            return max(newer_than[1] if newer_than is not None and same else -1, min_version - 1)

        def with_tables(dense: Tensors, of: Description, model: Model) -> Future[Any]:
            left = max(0.001, end - time.monotonic())
            own = dense if model._engine.model.generation == of.generation else None
            return self._tables.start(model, own, left, edited=edits != self._core.seen_edits)

        def start(model: Model) -> Future[Any]:
            left = max(0.001, end - time.monotonic())
            if version is not None:
                check_no_tables(model.spec, "pulling an exact version")
                return model.pull_later(version=version, timeout=left)
            least = passed(model._engine.model)
            if not model.spec.tensors:
                return start_version(model, least, left)
            return model.pull_later(if_newer_than=least, timeout=left) if least >= 0 else model.pull_later(timeout=left)

        def look() -> Waiting[tuple[list[tuple[Tensors, Description]], Mapping[str, TableReader]]]:
            nonlocal edits
            tables: Mapping[str, TableReader] = {}
            if len(self._core.models) > 1:
                return (yield from self._round(version, min_version, newer_than, end)), tables
            # Count the edits first, so that the rows include all of them.
            edits, counted = (yield from self._edits(end)), self._trained.get(self.name)
            tensors, described = yield from self._of_model(self.name, start, end)
            if tensors is not None and described.spec.tables:
                reading = partial(with_tables, tensors, described)
                (tensors, tables), described = yield from self._of_model(self.name, reading, end)
                tensors = None if tensors is None or tensors.version <= passed(described) else tensors
            edits *= counted is self._trained.get(self.name)  # A new generation counts from 0.
            return [] if tensors is None else [(tensors, described)], tables

        found, tables = yield from look()
        while not found:
            now = time.monotonic()
            if now >= end:
                raise DeadlineExceeded(f"pull of {self.name!r} timed out", "", why="there is no newer step yet")
            pause = min(max(LOOK_S, (now - began) / 4), LOOK_S_MAX)
            yield min(pause, end - now)
            try:
                found, tables = yield from look()
            except DeadlineExceeded:
                # If the pause used up the remaining time, this attempt was bound to time out. Ignore its error, so that
                # the next iteration reports the real cause: there is no newer step.
                if pause < end - now:
                    raise
        weights: Weights = yield partial(self._core.trained, found)
        weights.tables._add(tables)
        weights._edits = edits
        return weights

    def _edits(self, end: float) -> Waiting[int]:
        if len(self._core.models) > 1 or ((model := self._trained.get(self.name)) and not model.spec.tables):
            return 0
        return (yield from self._of_model(self.name, lambda one: start_edits(one, self._left(end)), end))[0]

    def _round(
        self, version: int | None, min_version: int, newer_than: tuple[int, int] | None, end: float
    ) -> Waiting[list[tuple[Tensors, Description]]]:
        """Read all fragments at the newest round that all have completed. Return [] if that round is not wanted."""
        generation, newest = yield from self._newest_step(end)
        stale = newer_than is not None and (generation, newest) <= newer_than
        if newest < version if version is not None else stale or newest < min_version:
            return []

        def pull(wanted: int | None, model: Model) -> Future[Any]:
            return model.pull_later(version=wanted, timeout=max(0.001, end - time.monotonic()))

        found = []
        for name in self._core.models:
            try:
                found.append(
                    (yield from self._of_model(name, partial(pull, newest if version is None else version), end))
                )
            except Gone:
                if version is not None:
                    raise
                if (yield from self._newest_step(end)) != (generation, newest):
                    return []  # The run has completed a newer round in the meantime, so the caller must try again.
                # This fragment is so far ahead that it no longer keeps the round. That happens while another fragment
                # waits for a worker. Read this fragment's newest round instead.
                found.append((yield from self._of_model(name, partial(pull, None), end)))
        return found

    def _newest_step(self, end: float) -> Waiting[tuple[int, int]]:
        """Return the generation, and the newest step that all fragments have reached."""

        def start(model: Model) -> Future[Tensors]:
            if not model.spec.tensors:
                return start_version(model, -1, max(0.001, end - time.monotonic()))
            smallest = min(model.spec.tensors, key=lambda tensor: tensor.elements).name
            return model.pull_later([smallest], consistency=LINEARIZABLE, timeout=max(0.001, end - time.monotonic()))

        found = []
        for name in self._core.models:
            found.append((yield from self._of_model(name, start, end)))
        return found[0][1].generation, min(tensors.version for tensors, _ in found)

    def _of_model(self, name: str, start: Callable[[Model], Future[T]], end: float) -> Waiting[tuple[T, Description]]:
        """Open the model if necessary, and run `start(model)`. Return the result and the model's description."""
        while True:
            try:
                if name not in self._trained:
                    left = max(0.001, end - time.monotonic())
                    self._trained[name] = yield self._client._start_model(
                        name, None, {}, None, None, "fp32", "fp32", Norms(), (), left
                    )
                model = self._trained[name]
                return (yield start(model)), model._engine.model
            except FailedPrecondition as error:
                if isinstance(error, Gone) or name not in self._trained:
                    raise
                yield self._trained.pop(name).close  # A checkpoint was loaded, so open the new generation.
            except NotFound:  # The model was deleted. The caller waits for the name again.
                while self._trained:
                    yield self._trained.popitem()[1].close
                raise

    def _result(self, waiting: Waiting[T]) -> T:
        """Run a `Waiting` generator to completion on this thread, and return its result."""
        answer: Callable[[], Any] = partial(next, waiting)
        while True:
            try:
                wanted = answer()
            except StopIteration as ended:
                found: T = ended.value
                return found
            try:
                if isinstance(wanted, Future):
                    answer = partial(waiting.send, self._calls.result(wanted))
                elif isinstance(wanted, float):
                    time.sleep(wanted)
                    answer = partial(waiting.send, None)
                else:
                    answer = partial(waiting.send, wanted())
            except ParameterServerError as error:
                answer = partial(waiting.throw, error)

    # --- helpers

    def _start(self, work: Coroutine[Any, Any, T], timeout: float | None) -> Future[T]:
        try:
            self._calls.check()
        except BaseException:
            work.close()
            raise
        return self._calls.start(work, timeout, f"pull of {self.name!r}", self._core.why)
