"""Reads complete versions of published weights, and of models that are trained on the servers.

    subscriber = paramserver.Subscriber(client, "policy")
    weights = subscriber.pull(min_version=step - 4)
    for weights in subscriber.follow(): ...

Every result is a single version whose digest was verified (P1 whole-versions). Versions are ordered by (epoch, version
number). The epoch increases with each rollback and each change of tensor names, shapes or types. A subscriber never
returns an older version than before, unless the caller requests it (P2 never-backwards). Below, a "trained model" is a
model that is trained on the servers. Its version is its step, and its epoch is its generation, which increases when a
checkpoint is loaded, and when the model is changed or divided.

`Subscriber` runs on the caller's thread, and `VersionReader` on the client's event loop.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Coroutine, Generator, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from paramserver.errors import (
    Cancelled,
    DeadlineExceeded,
    FailedPrecondition,
    Gone,
    NotFound,
    ParameterServerError,
    Unavailable,
)
from paramserver.model.spec import Mode
from paramserver.worker.api.arguments import check_version
from paramserver.worker.cluster.catalogue import Description, ModelChanged
from paramserver.worker.cluster.fragments import models_behind
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.publish.connection import connection_of
from paramserver.worker.publish.table_following import CACHE_ROWS, REFRESH_S, TableFollowing, start_edits, start_version
from paramserver.worker.publish.table_readers import TableReader
from paramserver.worker.publish.version_reader import LOOK_S, LOOK_S_MAX, NOTHING, VersionReader
from paramserver.worker.publish.weights import Weights
from paramserver.worker.push.gradients import Norms
from paramserver.worker.transport.retry import TIMEOUT_S_MAX, DefaultLimit
from paramserver.worker.types.consistency import ALLOW_STALE, LINEARIZABLE, Consistency
from paramserver.worker.types.spec import check_name, check_no_tables

if TYPE_CHECKING:
    from paramserver.worker.api.client.client import Client
    from paramserver.worker.api.model.model import Model
    from paramserver.worker.types.tensors import Tensors

__all__ = ["Subscriber", "Weights"]

T = TypeVar("T")

Waiting: TypeAlias = Generator[Future[Any] | float | Callable[[], Any], Any, T]
"""A generator that both blocking and asyncio code can run. It yields a future to wait for, a number of seconds to
sleep, or a slow function to call. The runner sends the result back into the generator.
"""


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
            end = self._extended(end, timeout)
            with contextlib.suppress(NotFound):
                return self._core.deliver(found or self._result(self._step(version, min_version or 0, None, end)))
            timeout = self._left(end)

    def _end(self, timeout: float | None) -> float:
        return time.monotonic() + (self._calls.timeout_s if timeout is None else timeout)

    def _extended(self, end: float, timeout: float | None) -> float:
        """Return the deadline of a pull whose default timeout did not run while the cluster was closed."""
        limit_s = self._calls.timeout_s if timeout is None else timeout
        return max(end, self._client._routes.closed.latest_s + limit_s) if isinstance(limit_s, DefaultLimit) else end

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
                except DeadlineExceeded, Unavailable, NotFound:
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
            own = dense if model._reader.model.generation == of.generation else None
            return self._tables.start(model, own, left, edited=edits != self._core.seen_edits)

        def start(model: Model) -> Future[Any]:
            left = max(0.001, end - time.monotonic())
            if version is not None:
                check_no_tables(model.spec, "pulling an exact version")
                return model.pull_later(version=version, timeout=left)
            least = passed(model._reader.model)
            if not model.spec.tensors:
                return start_version(model, least, left)
            return model.pull_later(if_newer_than=least, timeout=left) if least >= 0 else model.pull_later(timeout=left)

        def poll_models() -> Waiting[tuple[list[tuple[Tensors, Description]], Mapping[str, TableReader]]]:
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

        found, tables = yield from poll_models()
        while not found:
            now = time.monotonic()
            if now >= end:
                raise DeadlineExceeded(f"pull of {self.name!r} timed out", "", why="there is no newer step yet")
            pause = min(max(LOOK_S, (now - began) / 4), LOOK_S_MAX)
            yield min(pause, end - now)
            try:
                found, tables = yield from poll_models()
            except DeadlineExceeded:
                # If the pause used up the remaining time, this attempt was bound to time out. Ignore its error, so that
                # the next iteration reports the real cause: there is no newer step.
                if pause < end - now:
                    raise
        weights: Weights = yield partial(self._core.trained, found)
        weights.tables._add(tables)
        weights._edits = edits
        return weights

    def _pull_from_any_replica(self, timeout: float | None = None) -> tuple[Weights, bool]:
        """Return a step of a trained model, with caches of its tables, even if the cluster has no majority.

        The second result is whether the step was confirmed. It may be old, so it does not count as seen. The call
        raises the errors of `Client.model` and `Model.pull`.
        """

        def start(model: Model) -> Future[Any]:
            if model.spec.tensors:
                return model.pull_later(consistency=ALLOW_STALE, timeout=timeout)
            return start_version(model, -1, timeout_s, ALLOW_STALE)

        timeout_s = timeout or self._calls.timeout_s
        tensors, described = self._result(self._of_model(self.name, start, self._end(timeout), ALLOW_STALE))
        weights = self._core.trained([(tensors, described)])
        if described.spec.tables:
            reading = self._tables.start(self._trained[self.name], tensors, timeout_s, edited=False)
            weights.tables._add(self._calls.result(reading)[1])
        return weights, tensors.confirmed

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

    def _of_model(
        self, name: str, start: Callable[[Model], Future[T]], end: float, opening: Consistency | None = None
    ) -> Waiting[tuple[T, Description]]:
        """Open the model if necessary, and run `start(model)`. Return the result and the model's description.

        The consistency `opening` applies to no read, because later versions that use the same handle must be current.
        """
        while True:
            try:
                if name not in self._trained:
                    left = max(0.001, end - time.monotonic())
                    self._trained[name] = yield self._client._start_model(
                        name, None, {}, None, None, "fp32", "fp32", Norms(), (), left, consistency=opening
                    )
                    self._trained[name]._handle.consistency = None
                model = self._trained[name]
                result = yield start(model)
                if not _has_followed(model):
                    return result, model._reader.model
                self._trained.pop(name, None)
            except FailedPrecondition as error:
                if isinstance(error, Gone) or name not in self._trained:
                    raise
                # Open the new generation. After a change, the caches of earlier versions continue with the old handle.
                model = self._trained.pop(name)
                if not isinstance(error, ModelChanged) and not _has_followed(model):
                    yield model.close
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


def _has_followed(model: Model) -> bool:
    """Return whether the handle has followed a change. It then still describes the model as it was before."""
    return model._handle.following.reader is not model._reader
