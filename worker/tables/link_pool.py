"""Keeps a model handle's prepared connections (links) to one server open, and lends each to one lookup at a time.

The pool opens another link whenever all are busy, up to LINKS_MAX. Further lookups wait in the order of their arrival,
so that the threads and tasks of one handle cannot overload the server.

A lookup that gives up leaves its link open. The pool reads the late response and then reuses the link, so timeouts do
not add new connections to the load of a slow server.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.transport.prepared_links import LaneLink, Link, Silent

LINKS_MAX = 16
REOPEN_S = 1.0
"""How long the pool opens no link after the server has provided none."""
LATE_S = 5.0
"""How long a link may wait for a response that its lookup no longer needs."""


class LinkPool:
    """The links to one server. Any thread may call `take_idle`, `give_back` and `close`."""

    def __init__(self, thread: LoopThread, open_link: Callable[[], Awaitable[Link | None]]) -> None:
        self._thread = thread
        self._open_link = open_link
        self._lock = threading.Lock()
        self._idle: list[Link] = []
        self._count = 0
        """The number of open links."""
        self._opening = self._closed = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._waiting: deque[asyncio.Future[Link | None]] = deque()
        self._reopen_at_s = 0.0

    @property
    def unavailable(self) -> bool:
        """Whether the pool has no link, and the server has just failed to provide one."""
        return not self._count and asyncio.get_running_loop().time() < self._reopen_at_s

    def take_idle(self) -> LaneLink | None:
        """Return an idle link that works on any thread, unless other lookups are waiting. Pass it to `give_back`."""
        with self._lock:
            if self._waiting or not self._idle or not isinstance(link := self._idle[-1], LaneLink):
                return None
            del self._idle[-1]
            return link

    async def take(self, patience_s: float) -> Link | None:
        """Wait for a link, and pass it to `give_back` later. Return None if the server provides none.

        Raises `Silent` after `patience_s`.
        """
        with self._lock:
            if self._idle and not self._waiting:
                return self._idle.pop()
            turn: asyncio.Future[Link | None] = asyncio.get_running_loop().create_future()
            self._waiting.append(turn)
        self._serve()
        try:
            async with asyncio.timeout(patience_s):
                return await turn
        except (TimeoutError, asyncio.CancelledError) as error:
            if not turn.cancelled() and (link := turn.result()) is not None:
                self.give_back(link)
            self._serve()
            if isinstance(error, TimeoutError):
                raise Silent from None
            raise

    def give_back(self, link: Link) -> None:
        """Keep a link for the next lookup."""
        with self._lock:
            reusable = not link.owes and not self._closed
            if reusable:
                self._idle.append(link)
            awaited = bool(self._waiting)
        if not reusable:
            self._thread.call_soon(lambda: self._start(self._finish(link)))
        elif awaited:
            self._thread.call_soon(self._serve)

    def close(self) -> None:
        """Close each link now, or when its lookup ends."""
        self._closed = True
        self._thread.call_soon(self._stop)

    # --- on the event loop

    def _serve(self) -> None:
        """Pass the idle links to the waiting lookups, and open a link for the others if that is allowed."""
        with self._lock:
            while self._waiting and (self._idle or self._waiting[0].done()):
                if not (turn := self._waiting.popleft()).done():
                    turn.set_result(self._idle.pop())
            if not self._waiting or self._opening:
                return
            if self._count < LINKS_MAX and asyncio.get_running_loop().time() >= self._reopen_at_s and not self._closed:
                self._opening = True
                self._start(self._open())
            elif not self._count:
                self._turn_away()

    def _turn_away(self) -> None:
        while self._waiting:
            if not (turn := self._waiting.popleft()).done():
                turn.set_result(None)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, name="prepared connection")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _open(self) -> None:
        try:
            link = await self._open_link()
        finally:
            self._opening = False
        if link is None:
            self._reopen_at_s = asyncio.get_running_loop().time() + REOPEN_S
        else:
            self._count += 1
            self.give_back(link)
        self._serve()

    async def _finish(self, link: Link) -> None:
        """Read the response that a lookup has left behind, and keep the link. Close it if that fails."""
        try:
            if not self._closed:
                await link.receive(LATE_S)
        except (Silent, OSError):
            self._close_idle()  # They lead to the same server, which has probably ended.
        finally:
            if link.owes or self._closed:
                self._count -= 1
                link.close()
            else:
                self.give_back(link)
            self._serve()

    def _close_idle(self) -> None:
        with self._lock:
            idle, self._idle = self._idle, []
        self._count -= len(idle)
        for link in idle:
            with contextlib.suppress(OSError):
                link.close()

    def _stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._close_idle()
        with self._lock:
            self._turn_away()
