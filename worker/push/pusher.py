"""Keeps one PushPull or Initialize stream open to the current leader of one Raft group.

`GroupPusher` finds the leader, and opens a stream whose hello identifies the model and the rank. It starts over if the
stream breaks, the server rejects it, or the leader changes. It keeps these invariants:

- At most one stream is open. It carries one step at a time, starting with the lowest unacknowledged block.
- The pusher switches to the leader of a later term immediately, without waiting for the old stream to break.
- Retries at the same address use a jittered backoff. New routing information for the group ends the wait early.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Protocol

from paramserver.common.errors import Reason, Refusal
from paramserver.errors import ParameterServerError, ProtocolError
from paramserver.wire.frames import Hello
from paramserver.worker.cluster.routing import Route, Routes
from paramserver.worker.pull.blocks import ChecksumMismatch
from paramserver.worker.push.conversation import Conversation, Push
from paramserver.worker.push.push_stream import PushStream
from paramserver.worker.transport.network import Network, PushMethod
from paramserver.worker.transport.refusals import to_error, transient
from paramserver.worker.transport.retry import Backoff, BackoffOptions

BACKOFF = BackoffOptions(first_ms=5, most_ms=200)


class Owner(Protocol):
    """The object that uses a `GroupPusher` and receives its results. Its methods run on the event loop."""

    def hello(self, group: int) -> Hello:
        """Return the first frame for a new stream."""

    @property
    def acknowledged(self) -> Callable[[], None]:
        """Handles the acknowledgement of a group's last block. Any thread may call it, also more than once."""

    async def resolve(self, hello: Hello, refusal: Refusal) -> bool:
        """Refresh the view, lease or placement after a server rejected `hello` as out of date.

        Return True to reopen the stream immediately, or False to reopen it after a backoff. Raise ParameterServerError
        if a retry cannot succeed.
        """

    def failed(self, group: int, error: ParameterServerError) -> None:
        """Handle an error that prevents this group from finishing the step. The pusher has already stopped."""


_TO_RESOLVE = frozenset(
    {
        Reason.VIEW_CHANGED,
        Reason.RANK_TAKEN,
        Reason.STALE_LEASE,
        Reason.STALE_EPOCH,
        Reason.UNKNOWN_SESSION,
        Reason.ALREADY_OPEN,
        Reason.SUPERSEDED,
        Reason.NOT_FOUND,
    }
)


class GroupPusher:
    """Sends steps to one group's leader. Call `start()`, then `submit()` for each step, then `close()`.

    Any thread may call `submit` and `wake`. Everything else runs on the client's event loop.
    """

    def __init__(
        self,
        group: int,
        *,
        network: Network,
        routes: Routes,
        owner: Owner,
        method: PushMethod = PushMethod.PUSH_PULL,
    ) -> None:
        self.group = group
        self._network = network
        self._routes = routes
        self._owner = owner
        self._method = method
        self.acknowledged = owner.acknowledged
        self._backoff = Backoff(BACKOFF, budget=routes.retries)
        self._task: asyncio.Task[None] | None = None
        self._loop = asyncio.get_running_loop()
        self._running: asyncio.Task[None] | None = None
        self.push: Push | None = None
        self.stream: PushStream | None = None
        self.answering: Route | None = None
        """The route to the leader, or None until the leader has accepted the open stream."""
        self.problem = ""
        """The reason why the last stream ended. It is empty while the current stream works."""
        self.is_full = False
        """Whether the leader rejected the stream because it is busy or its disk is full."""

    # --- for the owner

    def start(self) -> None:
        self._task = asyncio.create_task(self._run())

    def submit(self, push: Push, *, here: bool = False) -> None:
        """Send these blocks. The previous push must be complete or dropped. With `here`, begin on this thread."""
        self.push = push
        if (stream := self.stream) is None:
            return  # The next stream finds the push.
        if here:
            stream.send_here()
        else:
            stream.wake()

    def wake(self) -> None:
        """Send what has become ready."""
        stream, push = self.stream, self.push
        if stream is not None and (push is None or push.unacknowledged):
            stream.wake()

    def reopen(self) -> None:
        """Replace the stream, because the hello has changed. The old stream handles no reply after this call."""
        if self.stream is not None and self._running is not None:
            self._running.cancel()
            self.stream.close()
            self.stream = self.answering = None

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task

    # --- the loop

    async def _run(self) -> None:
        try:
            while True:
                route = await self._seek()
                hello = self._owner.hello(self.group)
                try:
                    await self._stream(route, hello)
                except Refusal as refusal:
                    await self._refused(route, hello, refusal)
                except ChecksumMismatch as mismatch:
                    self.problem = mismatch.cause
                    await asyncio.sleep(self._backoff.next_s())
        except ParameterServerError as error:
            self._owner.failed(self.group, error)
        except Exception as error:  # A bug in this client must fail the step instead of leaving it waiting forever.
            self._owner.failed(self.group, ProtocolError(f"pushing to group {self.group}: {error!r}"))

    async def _seek(self) -> Route:
        """Return the leader to try next. Retry a failed leader after a backoff, or sooner if the routes change."""
        while True:
            route = self._routes.get(self.group)
            if route is not None and not route.suspect:
                return route
            await self._routes.wait_for_news(self.group, self._backoff.next_s())
            again = self._routes.get(self.group)
            if again is not None and again == route:
                return again

    async def _refused(self, route: Route, hello: Hello, refusal: Refusal) -> None:
        self.problem = refusal.message
        self.is_full = refusal.reason in (Reason.DISK_FULL, Reason.BUSY)
        if refusal.reason in _TO_RESOLVE:
            if not await self._owner.resolve(hello, refusal):
                await asyncio.sleep(self._backoff.next_s(refusal.retry_after_ms))
            return
        if not transient(refusal):
            raise to_error(refusal) from None
        if refusal.reason is Reason.NOT_LEADER and self._routes.hint(
            group=self.group, term=refusal.term, address=refusal.leader_address
        ):
            return
        self._routes.suspect(route)
        if refusal.retry_after_ms and self._routes.get(self.group) == replace(route, suspect=True):
            await self._routes.wait_for_news(self.group, self._backoff.next_s(refusal.retry_after_ms))

    async def _stream(self, route: Route, hello: Hello) -> None:
        """Run one stream until it ends, the group's leader changes, or `reopen` is called."""
        stream: PushStream
        greeted = partial(self._loop.call_soon_threadsafe, lambda: self._greeted(stream, route))
        stream = self.stream = PushStream(self._network.push(route.address, self._method), Conversation(self, greeted))
        running = self._running = asyncio.create_task(stream.run(hello))
        tasks: list[asyncio.Task[object]] = [running, asyncio.create_task(self._routes.wait_until_moved(route))]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if running.done() and self.stream is stream:
                running.result()
                self.problem, self.is_full = "the server ended the stream", False
                self._routes.suspect(route)
        finally:
            self.stream = self._running = self.answering = None
            for task in tasks:
                task.cancel()
            stream.close()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _greeted(self, stream: PushStream, route: Route) -> None:
        if stream is self.stream:
            self.answering, self.problem, self.is_full = route, "", False
            self._routes.trust(route)
            self._backoff.reset()

    # --- the `Listener` protocol of conversation.py

    def warn(self, warnings: Sequence[str]) -> None:
        self._loop.call_soon_threadsafe(self._routes.warnings.report, warnings)
