"""Keeps prepared connections to one server, and to its witness, open for the lookups in one model.

The pool lends each pair of connections to one lookup at a time, and opens more whenever all are busy, up to PAIRS_MAX.
Further lookups wait in the order of their arrival, so that threads and tasks cannot overload the server. A client's
handles without a rank share their pools, so a thousand of them need no more connections than a few.

A pair never leaves the pool. One atomic operation records its borrower, and the pool takes the pair back once that
lookup is over, wherever an interrupt has stopped it (R15 interrupted-reads). The pool then reads any late responses and
reuses the pair, so timeouts do not add new connections to the load of a slow server.

The pool needs no lock. A thread frees its pair before it looks for waiting lookups, and the event loop adds a waiting
lookup before it looks for a free pair, so at least one of them finds the other.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.tables.server_choice import Servers
from paramserver.worker.transport.prepared_connections import (
    PreparedConnection,
    Silent,
    StreamConnection,
    Waiter,
)

PAIRS_MAX = 16
REOPEN_S = 1.0
"""How long the pool opens no connections after a server has provided none."""
LATE_S = 5.0
"""How long the pool waits for a response that its lookup no longer needs."""
_GONE = Waiter(0.0, is_over=True)
"""The borrower of a pair that was given back before its responses arrived."""


class NoConnection(Exception):
    """The pool has no connection that can carry the lookup. `unavailable` is a server that has provided none."""

    def __init__(self, unavailable: str = "") -> None:
        self.unavailable = unavailable


class Pair:
    """The connection to a server that reads rows, and in a quorum read the connection to its witness."""

    def __init__(self, reader: PreparedConnection, witness: PreparedConnection | None) -> None:
        self.reader = reader
        self.witness = witness
        self.connections = [reader] if witness is None else [reader, witness]
        self.can_block = not any(isinstance(one, StreamConnection) for one in self.connections)

    @property
    def owes(self) -> bool:
        return self.reader.owes or (self.witness is not None and self.witness.owes)


class ConnectionPool:
    """The connections to `servers`. Only `take_idle`, `take` and `give_back` may run outside the event loop."""

    def __init__(
        self, thread: LoopThread, servers: Servers, connect: Callable[[str], Awaitable[PreparedConnection | None]]
    ) -> None:
        self._thread = thread
        self._servers = servers
        self._connect = connect
        self._unavailable = ""
        """The server that provided no connection at the last attempt, if there was one."""
        self._waits_for = servers.reader
        """The server that a lookup is probably waiting for, if it gets no pair."""
        self._pairs: tuple[Pair, ...] = ()
        self._borrowers: dict[Pair, Waiter] = {}
        self._opening = self._closed = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._waiting: deque[tuple[asyncio.Future[Pair | None], Waiter]] = deque()
        self._reopen_at_s = 0.0
        self._served = 0
        """The number of waiting lookups that have received a pair."""
        self.users = 0

    def take_idle(self, waiter: Waiter) -> Pair | None:
        """Return an idle pair, unless other lookups are waiting. Pass it to `give_back`."""
        return None if self._waiting else self._lend(waiter)

    def _lend(self, waiter: Waiter) -> Pair | None:
        for pair in self._pairs:
            if self._borrowers.setdefault(pair, waiter) is waiter:
                if pair in self._pairs:
                    return pair
                del self._borrowers[pair]  # The event loop has closed the pair since this thread began to iterate.
        return None

    async def take(self, waiter: Waiter) -> Pair:
        """Wait for a pair. Pass it to `give_back`.

        Raises `NoConnection` if a server provides none, and `Silent` if no lookup has received a pair for the waiter's
        patience. Only the event loop opens connections, so a waiter that blocks always gets `NoConnection`.
        """
        if waiter.blocks:
            raise NoConnection
        turn: asyncio.Future[Pair | None] = asyncio.get_running_loop().create_future()
        self._waiting.append((turn, waiter))
        self._serve()
        try:
            served = None
            while not turn.done():
                if served == self._served:  # A long queue that moves is no sign of a silent server.
                    raise Silent
                served = self._served
                await asyncio.wait([turn], timeout=waiter.patience_s)
                if not turn.done():
                    self._serve()  # An interrupted lookup may have freed its pair without a notice.
        except Silent, asyncio.CancelledError:
            waiter.address = self._waits_for
            if not turn.cancel() and (pair := turn.result()) is not None:
                self.give_back(pair)
            self._serve()
            raise
        if (pair := turn.result()) is None:
            raise NoConnection(self._unavailable)
        return pair

    def give_back(self, pair: Pair) -> None:
        """Pass a pair on to the next lookup."""
        if owes := pair.owes:
            self._borrowers[pair] = _GONE
        else:
            del self._borrowers[pair]
        if owes or self._waiting or self._closed:
            self._thread.call_soon(self._serve)

    def release(self) -> None:
        """Give up a result of `shared_pool`. The last user closes the pool."""
        self.users -= 1
        if not self.users:
            self.close()

    def close(self) -> None:
        """Close all connections now, or when their lookup ends."""
        self._closed = True
        for task in self._tasks:
            task.cancel()
        self._serve()

    def _serve(self) -> None:
        """Pass the idle pairs to the waiting lookups, and open more for the others if that is allowed."""
        self._take_back()
        if self._closed:
            self._close_idle()
        while self._waiting:
            turn, waiter = self._waiting[0]
            if not turn.done():
                if (pair := self._lend(waiter)) is None:
                    self._open_or_turn_away()
                    return
                turn.set_result(pair)
                self._served += 1
            self._waiting.popleft()

    def _take_back(self) -> None:
        """Recover the pairs of the lookups that are over."""
        for pair, borrower in self._borrowers.copy().items():
            # The lookup may have given the pair back, and ended, since the copy was made.
            if not borrower.is_over or self._borrowers.get(pair) is not borrower:
                continue
            if self._closed or pair not in self._pairs:
                self._discard(pair)
            elif pair.owes:
                self._borrowers[pair] = waiter = Waiter(LATE_S)
                self._start(self._read_late_responses(pair, waiter)).add_done_callback(partial(self._end_loan, waiter))
            else:
                del self._borrowers[pair]

    def _open_or_turn_away(self) -> None:
        may_open = len(self._pairs) < PAIRS_MAX and asyncio.get_running_loop().time() >= self._reopen_at_s
        if self._closed or not (may_open or self._opening or self._pairs):
            while self._waiting:
                if not (turn := self._waiting.popleft()[0]).done():
                    turn.set_result(None)
        elif may_open and not self._opening:
            self._opening = True
            self._start(self._open())

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="prepared connection")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _open(self) -> None:
        try:
            pair = await self._new_pair()
            self._unavailable = self._waits_for if pair is None else ""
        finally:
            self._opening, self._waits_for = False, self._servers.reader
        if pair is None:
            self._reopen_at_s = asyncio.get_running_loop().time() + REOPEN_S
        else:
            self._pairs += (pair,)
        self._serve()

    async def _new_pair(self) -> Pair | None:
        with contextlib.ExitStack() as unfinished:
            if (reader := await self._connect(self._servers.reader)) is None:
                return None
            unfinished.callback(reader.close)
            witness = None
            if self._servers.witness:
                self._waits_for = self._servers.witness
                if (witness := await self._connect(self._servers.witness)) is None:
                    return None
            unfinished.pop_all()
        return Pair(reader, witness)

    async def _read_late_responses(self, pair: Pair, waiter: Waiter) -> None:
        try:
            for connection in pair.connections:
                if connection.owes:
                    await connection.receive(waiter)
        except Silent, OSError:
            self._discard(pair)
            self._close_idle()  # They lead to the same server, which has probably ended.

    def _end_loan(self, waiter: Waiter, _: object) -> None:
        waiter.is_over = True
        self._serve()

    def _close_idle(self) -> None:
        while (pair := self._lend(Waiter(0.0))) is not None:
            self._discard(pair)

    def _discard(self, pair: Pair) -> None:
        """Close a pair that no lookup can be using."""
        self._pairs = tuple(one for one in self._pairs if one is not pair)
        del self._borrowers[pair]
        for connection in pair.connections:
            connection.close()


_shared: WeakValueDictionary[Hashable, ConnectionPool] = WeakValueDictionary()


def shared_pool(key: Hashable, create: Callable[[], ConnectionPool]) -> ConnectionPool:
    """Return the pool that has this key, or else a new one. The caller must call its `release`."""
    pool = _shared.get(key)
    if pool is None or not pool.users:
        pool = _shared[key] = create()
    pool.users += 1
    return pool
