"""The asyncio versions of `Publisher` and `Subscriber`, with the same names and parameters.

async with aio.Publisher(client, "policy") as publisher:
    await publisher.publish(state_dict, version=step)

async for weights in aio.Subscriber(client, "policy").follow(): ...
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Generator, Mapping
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any

from paramserver.errors import Cancelled, DeadlineExceeded, NotFound, ParameterServerError, Unavailable
from paramserver.model.spec import NonFinite
from paramserver.worker.checkpoint.load import LOAD_TIMEOUT_S
from paramserver.worker.concurrency.futures import Future, settled
from paramserver.worker.publish import publisher as blocking
from paramserver.worker.publish.publishing import KEEP, KEEP_DELTAS, Published, Retention
from paramserver.worker.publish.subscriber import Subscriber as BlockingSubscriber
from paramserver.worker.publish.subscriber import Waiting, Weights
from paramserver.worker.publish.version_reader import NOTHING

if TYPE_CHECKING:
    from paramserver.worker.api.aio import Client


class Publisher:
    """The asyncio version of `paramserver.Publisher`.

    To take the lease, await the publisher once or enter it with `async with`.

    Example:
        ```python
        async with aio.Publisher(client, "policy") as publisher:
            await publisher.publish(model.state_dict(), version=step)
        ```
    """

    def __init__(
        self,
        client: Client,
        name: str,
        *,
        dtype: str | None = None,
        non_finite: NonFinite = NonFinite.REJECT,
        keep: int = KEEP,
        keep_deltas: int = KEEP_DELTAS,
        keep_bytes: int | None = None,
        part: tuple[int, int] | None = None,
        timeout: float | None = None,
    ) -> None:
        """Check the arguments, which are those of `paramserver.Publisher`.

        Raises:
            InvalidArgument: An argument is invalid. All other errors are raised when you await the publisher.
        """
        self.name = name
        self._timeout = timeout
        self._publisher = blocking.Publisher.__new__(blocking.Publisher)
        self._publisher._set_up(client._client, name, dtype, non_finite, Retention(keep, keep_deltas, keep_bytes), part)

    def __await__(self) -> Generator[Any, None, Publisher]:
        return self._open().__await__()

    async def _open(self) -> Publisher:
        await settled(self._publisher._start_open(self._timeout))
        return self

    async def publish(self, weights: Mapping[str, Any], *, version: int, timeout: float = LOAD_TIMEOUT_S) -> Published:
        """Make `weights`, a mapping of names to arrays of any shape, the newest version.

        Do not modify the arrays until the call returns. It takes the same arguments, returns the same result and raises
        the same errors as `paramserver.Publisher.publish`.
        """
        return await settled(self._publisher._start_publish(weights, version, timeout))

    async def rollback(self, to: int, *, timeout: float | None = None) -> Published:
        """Make an earlier version the newest one.

        It takes the same arguments, returns the same result and raises the same errors as
        `paramserver.Publisher.rollback`.
        """
        return await settled(self._publisher._start_rollback(to, timeout))

    async def close(self) -> None:
        """Release the lease, so that another publisher can start immediately. A second call does nothing.

        Raises:
            DeadlineExceeded: The servers did not respond. The lease then expires automatically.
        """
        closing = self._publisher._start_close()
        if closing is not None:
            await settled(closing)

    async def __aenter__(self) -> Publisher:
        return await self._open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


class Subscriber:
    """The asyncio version of `paramserver.Subscriber`.

    Example:
        ```python
        async for weights in aio.Subscriber(client, "policy").follow():
            model.load_state_dict(weights.torch())
        ```
    """

    def __init__(self, client: Client, name: str, **options: Any) -> None:
        """Create a subscriber, with the arguments of `paramserver.Subscriber`.

        A lookup in `weights.tables` blocks while it reads rows that are not cached, so call it in a thread or pass
        `copy_tables=True`.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        self._subscriber = BlockingSubscriber(client._client, name, **options)
        self.name = name

    async def pull(
        self, *, version: int | None = None, min_version: int | None = None, timeout: float | None = None
    ) -> Weights:
        """Return one version, with arrays in the shapes that were published.

        It takes the same arguments, returns the same result and raises the same errors as
        `paramserver.Subscriber.pull`.
        """
        reader = self._subscriber
        end = reader._end(timeout)
        while True:
            found = await settled(reader._start_pull(version, min_version, NOTHING, timeout))
            end = reader._extended(end, timeout)
            with contextlib.suppress(NotFound):
                if found is None:
                    found = await _awaited(reader._step(version, min_version or 0, None, end))
                return reader._core.deliver(found)
            timeout = reader._left(end)

    async def follow(self, *, timeout: float | None = None) -> AsyncIterator[Weights]:
        """Yield the newest version whenever there is a new one, with arrays in the shapes that were published.

        Use it with `async for`. It takes the same arguments, yields the same results and raises the same errors as
        `paramserver.Subscriber.follow`.
        """
        reader = self._subscriber
        while True:
            end = None if timeout is None else time.monotonic() + timeout
            while True:
                left = reader._left(end)
                try:
                    found = await settled(reader._start_pull(None, None, reader._core.seen, left))
                    if found is None:
                        found = await _awaited(reader._step(None, 0, reader._seen_step, time.monotonic() + left))
                    break
                except DeadlineExceeded, Unavailable, NotFound:
                    if end is not None and time.monotonic() >= end:
                        raise
                except Cancelled:
                    # Closing the client cancels a pull in flight. In that case, raise Closed instead of Cancelled.
                    reader._calls.check()
                    raise
            yield reader._core.deliver(found)

    async def lag(self) -> int:
        """Return how many versions this subscriber is behind. It raises the errors of `paramserver.Subscriber.lag`."""
        return await _in_thread(lambda: self._subscriber.lag)


async def _awaited[T](waiting: Waiting[T]) -> T:
    """Run a `Waiting` generator to completion on the current event loop, and return its result.

    The generator yields what it needs to wait for: a future, a number of seconds, or a blocking function. This function
    does the waiting, and passes the result or the error back into the generator.
    """
    answer: Callable[[], Any] = partial(next, waiting)
    while True:
        try:
            wanted = answer()
        except StopIteration as ended:
            found: T = ended.value
            return found
        try:
            if isinstance(wanted, Future):
                answer = partial(waiting.send, await settled(wanted))
            elif isinstance(wanted, float):
                await asyncio.sleep(wanted)
                answer = partial(waiting.send, None)
            else:
                answer = partial(waiting.send, await _in_thread(wanted))
        except ParameterServerError as error:
            answer = partial(waiting.throw, error)


async def _in_thread(function: Callable[[], Any]) -> Any:
    """Run `function` in a thread and return its result. On cancellation, wait for the function to finish first."""
    running = asyncio.ensure_future(asyncio.to_thread(function))
    try:
        await asyncio.wait([running])
    except asyncio.CancelledError:
        await asyncio.wait([running])
        raise
    return running.result()
