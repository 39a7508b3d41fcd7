"""Keeps the data connections (lanes) for a model handle's lookups open, and lends them to one lookup at a time.

A *set* has a lane to each of a few servers that together hold all parts. A handle opens another set whenever all its
sets are busy, up to SETS_MAX. Further lookups wait in the order of their arrival, so that the threads and tasks of one
handle cannot overload the servers.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.transport.lane_lookup_client import LookupLane

SETS_MAX = 16
REOPEN_S = 1.0
"""How long a handle opens no set after one has failed without serving a lookup."""


@dataclass(slots=True, eq=False)
class LaneSet:
    leaders: list[str]
    """The leader of each part when the set was opened. After a change, the servers are chosen again."""
    by_part: list[LookupLane] = field(default_factory=list)
    closing: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    served: bool = False


class LaneSets:
    """The sets of one handle. Any thread may call the methods that are not coroutines."""

    def __init__(self, thread: LoopThread) -> None:
        self._thread = thread
        self._lock = threading.Lock()
        self._idle: list[LaneSet] = []
        self._count = 0
        """The number of open sets."""
        self._opening: asyncio.Task[None] | None = None
        self._waiting: deque[asyncio.Future[LaneSet | None]] = deque()
        self._reopen_at_s = 0.0
        self._closed = self._stalled = False
        """`_stalled` is true if no set has become available since a lookup gave up waiting."""

    def take_idle(self) -> LaneSet | None:
        """Return an idle set, unless other lookups are waiting. The caller must pass it to `give_back`."""
        with self._lock:
            return self._idle.pop() if self._idle and not self._waiting else None

    async def take(self, open_set: Callable[[], Awaitable[LaneSet | None]], patience_s: float) -> LaneSet | None:
        """Wait up to `patience_s` for a set. Return None if there is none. Otherwise, call `give_back` later."""
        if (lanes := self.take_idle()) is not None:
            return lanes
        may_open = self._count < SETS_MAX and time.monotonic() >= self._reopen_at_s and not self._closed
        if may_open and self._opening is None:
            self._opening = asyncio.create_task(self._open(open_set), name="opening lanes for lookups")
        if self._stalled:
            return None
        turn: asyncio.Future[LaneSet | None] = asyncio.get_running_loop().create_future()
        with self._lock:
            self._waiting.append(turn)
        self._serve()
        try:
            async with asyncio.timeout(patience_s):
                return await turn
        except (TimeoutError, asyncio.CancelledError) as error:
            if not turn.cancelled() and (lanes := turn.result()) is not None:
                self.give_back(lanes, reusable=True)
            if isinstance(error, asyncio.CancelledError):
                raise
            self._stalled = True
            return None

    async def _open(self, open_set: Callable[[], Awaitable[LaneSet | None]]) -> None:
        lanes = None
        try:
            lanes = await open_set()
        finally:
            self._opening = None
            with self._lock:
                self._count += 1
            self.give_back(lanes or LaneSet([]), reusable=lanes is not None)

    def give_back(self, lanes: LaneSet, *, reusable: bool) -> None:
        """Keep a set for the next lookup, or close it."""
        with self._lock:
            if keeps := reusable and not self._closed:
                self._idle.append(lanes)
            else:
                self._count -= 1
                if not lanes.served:
                    self._reopen_at_s = time.monotonic() + REOPEN_S
            self._stalled, awaited = False, bool(self._waiting)
        if not keeps:
            lanes.closing.close()
        if awaited:
            self._thread.call_soon(self._serve)

    def _serve(self) -> None:
        """Pass the idle sets to the waiting lookups, or end their wait if no set can become available."""
        with self._lock:
            while self._waiting and (self._idle or not (self._count or self._opening) or self._waiting[0].done()):
                if not (turn := self._waiting.popleft()).done():
                    turn.set_result(self._idle.pop() if self._idle else None)

    def close(self) -> None:
        """Close each set now, or when its lookup ends."""
        with self._lock:
            self._closed, idle, self._idle = True, self._idle, []
        for lanes in idle:
            self.give_back(lanes, reusable=False)
