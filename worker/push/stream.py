"""Keeps one PushPull (or Initialize) stream open to the leader of one group, whoever that is.

    find the leader -> open, hello -> send and receive -> broken, refused, or another leader -> find the leader ...

Invariants: at most one stream is open; it carries one step at a time and begins with the lowest unacknowledged block; a
leader of a later term is followed at once, without waiting for the old stream to break; between attempts at one address
there is a jittered wait, which news of the group ends. Must not know: other groups, what a step is made of.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import Protocol

from paramserver.common.errors import Reason, Refusal
from paramserver.wire.frames import BlockStatus, Hello, PushFrame, PushKind
from paramserver.worker.cluster.routing import Route, Routes
from paramserver.worker.errors import FailedPrecondition, ParameterServerError, ProtocolError
from paramserver.worker.pull.blocks import ChecksumMismatch
from paramserver.worker.push.group_step import GroupStep
from paramserver.worker.transport.network import Network, PushMethod, PushStream, StreamEnded
from paramserver.worker.transport.refusals import to_error, transient
from paramserver.worker.transport.retry import Backoff, BackoffOptions

BACKOFF = BackoffOptions(first_ms=5, most_ms=200)
BROKEN_S_MAX = 1.0
"""When sending fails, the reason arrives on the receiving side. After this long the stream is given up without it."""


class Owner(Protocol):
    """What a `GroupPusher` pushes for. Called on the event loop."""

    def hello(self, group: int) -> Hello:
        """The first frame of a stream opened now."""

    def group_complete(self, group: int) -> None:
        """Every block of the group's step is acknowledged."""

    async def resolve(self, hello: Hello, refusal: Refusal) -> bool:
        """A server refused `hello` for its view, lease or placement: find out what is true now. Returns whether the
        stream may be opened again at once; otherwise that is done after a wait. Raises ParameterServerError when trying
        again cannot help."""

    def failed(self, group: int, error: ParameterServerError) -> None:
        """The step cannot be finished in this group, and the pusher has stopped."""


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
    """`start()`, then `submit()` a step at a time, then `close()`."""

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
        self._backoff = Backoff(BACKOFF, budget=routes.retries)
        self._task: asyncio.Task[None] | None = None
        self._step: GroupStep | None = None
        self._wake = asyncio.Event()
        self._reopen = asyncio.Event()
        self._paused = False
        self._resend = False
        """The leader of the open stream has asked for the unacknowledged blocks again."""
        self._answering: Route | None = None
        self._problem = ""
        self._full = False
        self.holds = False
        """Whether the leader of the open stream can hold sums. One of an older version cannot."""

    # --- for the owner

    def start(self) -> None:
        self._task = asyncio.create_task(self._run())

    def submit(self, step: GroupStep) -> None:
        """Push this step's blocks. The step before must be complete."""
        self._step = step
        self._wake.set()

    def drop(self) -> None:
        """Push no more of the step. The owner reopens the stream before it submits another."""
        self._step = None

    def pause(self) -> None:
        """Send nothing more until `resume()`: no call waits for the step any longer."""
        self._paused = True

    def resume(self) -> None:
        self._paused = False
        self._wake.set()

    def nudge(self) -> None:
        """More blocks of the step are ready to be sent."""
        self._wake.set()

    def reopen(self) -> None:
        """The hello has changed: close the stream and open another."""
        self._reopen.set()

    @property
    def step(self) -> GroupStep | None:
        """The step that is not complete yet."""
        return self._step

    @property
    def answering(self) -> Route | None:
        """The leader, once it has answered on the stream that is open."""
        return self._answering

    @property
    def problem(self) -> str:
        """Why the last stream ended; empty while the current one works."""
        return self._problem

    @property
    def full(self) -> bool:
        """The leader refused because its disk is full or it is at a limit. So the group has a leader, but it is asked
        again only after a wait."""
        return self._full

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
                self._reopen.clear()
                hello = self._owner.hello(self.group)
                try:
                    await self._stream(route, hello)
                except Refusal as refusal:
                    await self._refused(route, hello, refusal)
                except ChecksumMismatch as mismatch:
                    self._problem = mismatch.cause
                    await asyncio.sleep(self._backoff.next_s())
        except ParameterServerError as error:
            self._owner.failed(self.group, error)
        except Exception as error:  # a bug in this client must end the step with a message, not leave it waiting
            self._owner.failed(self.group, ProtocolError(f"pushing to group {self.group}: {error!r}"))

    async def _seek(self) -> Route:
        """The leader to try next. One that failed is tried again after a wait, which any news of the group ends."""
        while True:
            route = self._routes.get(self.group)
            if route is not None and not route.suspect:
                return route
            await self._routes.wait_for_news(self.group, self._backoff.next_s())
            again = self._routes.get(self.group)
            if again is not None and again == route:
                return again

    async def _refused(self, route: Route, hello: Hello, refusal: Refusal) -> None:
        self._problem = refusal.message
        self._full = refusal.reason in (Reason.DISK_FULL, Reason.BUSY)
        if refusal.reason in _TO_RESOLVE:
            if not await self._owner.resolve(hello, refusal):
                await asyncio.sleep(self._backoff.next_s(refusal.retry_after_ms))
            return
        if not transient(refusal):
            raise to_error(refusal)
        if refusal.reason is Reason.NOT_LEADER and self._routes.hint(
            group=self.group, term=refusal.term, address=refusal.leader_address
        ):
            return
        self._routes.suspect(route)
        if refusal.retry_after_ms:
            await self._routes.wait_for_news(self.group, self._backoff.next_s(refusal.retry_after_ms))

    async def _stream(self, route: Route, hello: Hello) -> None:
        """One stream, from hello to its end. Returns when the group has another leader or the hello has changed."""
        stream = self._network.push(route.address, self._method)
        self._resend = False
        reading = asyncio.create_task(self._read(stream, route, hello))
        writing = asyncio.create_task(self._write(stream, hello))
        leaving = [
            asyncio.create_task(_done(self._routes.wait_until_moved(route))),
            asyncio.create_task(_done(self._reopen.wait())),
        ]
        try:
            waiting: set[asyncio.Task[None]] = {reading, writing, *leaving}
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            if done == {writing} and writing.exception() is None:
                # Sending met a broken stream. The reader is about to say why.
                done, _ = await asyncio.wait(waiting - done, return_when=asyncio.FIRST_COMPLETED, timeout=BROKEN_S_MAX)
            for task in done:
                task.result()
            if reading in done or not done:
                self._problem, self._full = "the server ended the stream", False
                self._routes.suspect(route)
        finally:
            self._answering, self.holds = None, False
            stream.cancel()
            tasks = (reading, writing, *leaving)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _write(self, stream: PushStream, hello: Hello) -> None:
        begun: GroupStep | None = None
        with contextlib.suppress(StreamEnded):
            await stream.send(PushFrame(hello=hello))
            while True:
                self._wake.clear()
                if self._resend:
                    self._resend, begun = False, None
                    await stream.send(PushFrame(kind=PushKind.REWIND))
                    continue
                step = self._step
                if step is not None and not self._paused:
                    if step is not begun:
                        step.rewind()
                        begun = step
                    frame = (step.next_release() if self.holds else None) or step.next_frame()
                    if frame is not None:
                        await stream.send(frame)
                        continue
                await self._wake.wait()

    async def _read(self, stream: PushStream, route: Route, hello: Hello) -> None:
        while (frame := await stream.receive()) is not None:
            if self._answering is None:
                if hello.want_sums and not frame.returns_sums:
                    raise FailedPrecondition(
                        f"local_update=True needs support on every node, and {route.address} runs an older version",
                        "upgrade all servers, or pass local_update=False",
                    )
                self._answering = route
                self._problem, self._full = "", False
                self._routes.trust(route)
                self._backoff.reset()
                if frame.holds:
                    self.holds = True
                    if self._step is not None and self._step.release_due:
                        self._wake.set()
            if frame.status is BlockStatus.RESEND:
                self._resend = True
                self._wake.set()
                continue
            if frame.warnings:
                self._routes.warnings.report(frame.warnings)
            step = self._step
            if step is not None and step.handle_answer(frame) and step.complete:
                self._step = None
                self._owner.group_complete(self.group)


async def _done(awaitable: Awaitable[object]) -> None:
    await awaitable
