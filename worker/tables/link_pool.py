"""Keeps prepared connections (links) to one server, and to its witness, open for the lookups in one model.

The pool lends its links to one lookup at a time, and opens more whenever all are busy, up to LINKS_MAX. Further lookups
wait in the order of their arrival, so that threads and tasks cannot overload the server. A client's handles without a
rank share their pools, so a thousand of them need no more connections than a few.

A lookup that gives up leaves its links open. The pool reads the late responses and then reuses the links, so timeouts
do not add new connections to the load of a slow server.

The pool needs no lock. A thread adds its links before it looks for waiting lookups, and the event loop adds a waiting
lookup before it looks for links, so at least one of them finds the other.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from typing import Any
from weakref import WeakValueDictionary

from paramserver.wire.prepared import encode_probe, probed_bytes
from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.tables.plans import Servers
from paramserver.worker.transport.prepared_links import Link, Links, Silent

LINKS_MAX = 16
REOPEN_S = 1.0
"""How long the pool opens no links after a server has provided none."""
LATE_S = 5.0
"""How long links may wait for a response that their lookup no longer needs."""


class LinkPool:
    """The links to `servers`. Any thread may call `take_idle` and `give_back`. All else runs on the event loop."""

    def __init__(
        self, thread: LoopThread, servers: Servers, open_link: Callable[[str], Awaitable[Link | None]]
    ) -> None:
        self._thread = thread
        self._servers = servers
        self._open_link = open_link
        self.unavailable = ""
        """The server that provided no link at the last attempt, if there was one."""
        self.waits_for = servers.reader
        """The server that a lookup is probably waiting for, if it gets no links."""
        self._idle: list[Links] = []
        self._count = 0
        """The number of open `Links`."""
        self._opening = self._closed = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._waiting: deque[asyncio.Future[Links | None]] = deque()
        self._reopen_at_s = 0.0
        self._served = 0
        """The number of waiting lookups that have received links."""
        self.users = 0

    def take_idle(self) -> Links | None:
        """Return idle links that work on any thread, unless other lookups are waiting. Pass them to `give_back`."""
        links = None if self._waiting else self._pop()
        if links is None or links.on_lanes:
            return links
        self.give_back(links)
        return None

    def _pop(self) -> Links | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    async def take(self, patience_s: float) -> Links | None:
        """Wait for links, and pass them to `give_back` later. Return None if a server provides none.

        Raises `Silent` if no lookup has received links for `patience_s`.
        """
        if not self._waiting and (links := self._pop()) is not None:
            return links
        turn: asyncio.Future[Links | None] = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        self._serve()
        try:
            served = None
            while served != self._served:  # A long queue that moves is no sign of a silent server.
                served = self._served
                await asyncio.wait([turn], timeout=patience_s)
                if turn.done():
                    return turn.result()
            raise Silent
        except (Silent, asyncio.CancelledError):
            if not turn.cancel() and (links := turn.result()) is not None:
                self.give_back(links)
            self._serve()
            raise

    def give_back(self, links: Links) -> None:
        """Keep links for the next lookup."""
        if links.owes:
            self._thread.call_soon(lambda: self._start(self._finish(links)))
            return
        self._idle.append(links)
        if self._waiting or self._closed:
            self._thread.call_soon(self._serve)

    def release(self) -> None:
        """Give up a result of `shared_pool`. The last user closes the pool."""
        self.users -= 1
        if not self.users:
            self.close()

    def close(self) -> None:
        """Close all links now, or when their lookup ends."""
        self._closed = True
        for task in self._tasks:
            task.cancel()
        self._serve()

    def _serve(self) -> None:
        """Pass the idle links to the waiting lookups, and open more for the others if that is allowed."""
        if self._closed:
            self._close_idle()
        while self._waiting and (self._waiting[0].done() or (links := self._pop()) is not None):
            if not (turn := self._waiting.popleft()).done():
                turn.set_result(links)
                self._served += 1
        if not self._waiting:
            return
        may_open = self._count < LINKS_MAX and asyncio.get_running_loop().time() >= self._reopen_at_s
        if self._closed or not (may_open or self._opening or self._count):
            self._turn_away()
        elif may_open and not self._opening:
            self._opening = True
            self._start(self._open())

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
            links = await self._new_links()
            self.unavailable = self.waits_for if links is None else ""
        finally:
            self._opening, self.waits_for = False, self._servers.reader
        if links is None:
            self._reopen_at_s = asyncio.get_running_loop().time() + REOPEN_S
        else:
            self._count += 1
            self._idle.append(links)
        self._serve()

    async def _new_links(self) -> Links | None:
        reader_address, witness_address, parts = self._servers
        with contextlib.ExitStack() as unfinished:
            if (reader := await self._open_link(reader_address)) is None:
                return None
            unfinished.callback(reader.close)
            witness = None
            if witness_address:
                self.waits_for = witness_address
                if (witness := await self._open_link(witness_address)) is None:
                    return None
            unfinished.pop_all()
        return Links(reader, witness, encode_probe(parts), probed_bytes(len(parts)))

    async def _finish(self, links: Links) -> None:
        """Read the responses that a lookup has left behind, and keep the links. Close them if that fails."""
        try:
            if not self._closed:
                await links.discard_responses(LATE_S)
        except (Silent, OSError):
            self._close_idle()  # They lead to the same server, which has probably ended.
        finally:
            if links.owes:
                self._count -= 1
                links.close()
            else:
                self._idle.append(links)
            self._serve()

    def _close_idle(self) -> None:
        while (links := self._pop()) is not None:
            self._count -= 1
            links.close()


_shared: WeakValueDictionary[Hashable, LinkPool] = WeakValueDictionary()


def shared_pool(key: Hashable, create: Callable[[], LinkPool]) -> LinkPool:
    """Return the pool that has this key, or else a new one. The caller must call its `release`."""
    pool = _shared.get(key)
    if pool is None or not pool.users:
        pool = _shared[key] = create()
    pool.users += 1
    return pool
