"""Keeps one PushPull or Initialize stream open to the current leader of one Raft group.

`GroupPusher` finds the leader, opens a stream, and sends a hello frame that identifies the model and the rank. It then
sends blocks and reads responses. It starts over if the stream breaks, the server rejects it, or the leader changes. It
runs on the client's event loop, and keeps these invariants:

- At most one stream is open. It carries one step at a time, starting with the lowest unacknowledged block.
- The pusher switches to the leader of a later term immediately, without waiting for the old stream to break.
- Retries at the same address use a jittered backoff. New routing information for the group ends the wait early.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from typing import Protocol

from paramserver.common.errors import Reason, Refusal
from paramserver.errors import ParameterServerError, ProtocolError
from paramserver.wire.frames import BlockFrame, BlockStatus, Hello, PushFrame, PushKind
from paramserver.worker.cluster.routing import Route, Routes
from paramserver.worker.pull.blocks import ChecksumMismatch
from paramserver.worker.push.group_step import GroupStep
from paramserver.worker.transport.network import Network, PushMethod, PushStream, StreamEnded
from paramserver.worker.transport.refusals import to_error, transient
from paramserver.worker.transport.retry import Backoff, BackoffOptions

BACKOFF = BackoffOptions(first_ms=5, most_ms=200)
BROKEN_S_MAX = 1.0
"""How long to wait after a failed send for the receiving side of the stream to report the reason."""


class Owner(Protocol):
    """The object that uses a `GroupPusher` and receives its results. Its methods are called on the event loop."""

    def hello(self, group: int) -> Hello:
        """Return the first frame for a new stream."""

    def group_complete(self, group: int) -> None:
        """Handle the acknowledgement of the group's last outstanding block."""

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
    """Sends steps to one group's leader. Call `start()`, then `submit()` for each step, then `close()`."""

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
        self._open: PushStream | None = None
        self._begun: GroupStep | None = None
        """The step that the open stream has begun to send."""
        self._bundles = False
        """Whether the leader of the open stream accepts bundles."""
        self._wake = asyncio.Event()
        self._reopen = asyncio.Event()
        self._paused = False
        self._resend = False
        """Whether the leader of the open stream has asked for the unacknowledged blocks again."""
        self._answering: Route | None = None
        self._problem = ""
        self._full = False

    # --- for the owner

    @property
    def holds(self) -> bool:
        """Whether the leader has responded on the open stream. A RELEASE frame waits for that."""
        return self._answering is not None

    def start(self) -> None:
        self._task = asyncio.create_task(self._run())

    def submit(self, step: GroupStep) -> None:
        """Push this step's blocks. The previous step must be complete."""
        self._step = step
        self._wake.set()

    def drop(self) -> None:
        """Stop pushing the current step. The owner must reopen the stream before it submits another step."""
        self._step = None

    def pause(self) -> None:
        """Stop sending until `resume()`, because no call is waiting for the step."""
        self._paused = True

    def resume(self) -> None:
        self._paused = False
        self._wake.set()

    def nudge(self) -> None:
        """Wake the writer, because more blocks are ready to be sent."""
        self._wake.set()

    def reopen(self) -> None:
        """Replace the stream with a new one, because the hello frame has changed."""
        self._reopen.set()

    @property
    def step(self) -> GroupStep | None:
        """The step in progress, or None."""
        return self._step

    @property
    def answering(self) -> Route | None:
        """The route to the leader, or None until the leader has responded on the open stream."""
        return self._answering

    @property
    def problem(self) -> str:
        """The reason why the last stream ended. It is empty while the current stream works."""
        return self._problem

    @property
    def full(self) -> bool:
        """Whether the leader rejected the stream because it is busy or its disk is full."""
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
        self._problem = refusal.message
        self._full = refusal.reason in (Reason.DISK_FULL, Reason.BUSY)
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
        """Run one stream until it ends, the group's leader changes, or the hello frame changes."""
        stream = self._open = self._network.push(route.address, self._method)
        self._resend, self._begun = False, None
        reading = asyncio.create_task(self._read(stream, route))
        writing = asyncio.create_task(self._write(stream, hello))
        leaving: list[asyncio.Task[object]] = [
            asyncio.create_task(self._routes.wait_until_moved(route)),
            asyncio.create_task(self._reopen.wait()),
        ]
        try:
            waiting: set[asyncio.Task[object]] = {reading, writing, *leaving}
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            if done == {writing} and writing.exception() is None:
                # The writer found the stream broken. Wait for the reader to report the reason.
                done, _ = await asyncio.wait(waiting - done, return_when=asyncio.FIRST_COMPLETED, timeout=BROKEN_S_MAX)
            for task in done:
                task.result()
            if reading in done or not done:
                self._problem, self._full = "the server ended the stream", False
                self._routes.suspect(route)
        finally:
            self._stream_ended()
            stream.cancel()
            tasks = (reading, writing, *leaving)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _stream_ended(self) -> None:
        self._open, self._answering, self._bundles = None, None, False

    async def _write(self, stream: PushStream, hello: Hello) -> None:
        with contextlib.suppress(StreamEnded):
            await stream.send(PushFrame(hello=hello))
            while True:
                self._wake.clear()
                if self._resend:
                    self._resend, self._begun = False, None
                    await stream.send(PushFrame(kind=PushKind.REWIND))
                    continue
                step = self._step
                # Only the leader's first response shows how the step's position must be sent.
                if step is not None and not self._paused and not (step.position and self._answering is None):
                    if step is not self._begun:
                        await self._begin(stream, step)
                    frame = (step.next_release() if self.holds else None) or step.next_frame()
                    if frame is not None:
                        await stream.send(frame)
                        continue
                await self._wake.wait()

    async def _begin(self, stream: PushStream, step: GroupStep) -> None:
        """Restart the step at its lowest unacknowledged block, and send it at once if it can be a bundle."""
        step.rewind()
        self._begun = step
        if step.fits_bundle and self._bundles:
            for frame in step.bundle():
                await stream.send(frame)
        elif step.position:
            await step.store_position()
            step.position = b""

    async def _read(self, stream: PushStream, route: Route) -> None:
        while (frame := await stream.receive()) is not None:
            if self._answering is None:
                self._answering = route
                self._problem, self._full = "", False
                self._routes.trust(route)
                self._backoff.reset()
                if self._step is not None and (self._step.release_due or self._step.position):
                    self._wake.set()
            self._handle(frame)

    def _handle(self, frame: BlockFrame) -> None:
        if frame.status is BlockStatus.RESEND:
            self._resend = True
            self._wake.set()
            return
        self._bundles = frame.bundles
        if frame.warnings:
            self._routes.warnings.report(frame.warnings)
        step = self._step
        if step is not None and step.handle_answer(frame) and step.complete:
            self._step = None
            self._owner.group_complete(self.group)
