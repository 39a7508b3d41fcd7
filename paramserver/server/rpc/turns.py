"""Lets pulls that can wait send one block at a time, so that a crowd of readers delays nobody else.

A reader that joins takes a whole version. Sixty-four of them at once would fill every queue on the way for many
seconds, and a publish would stand behind them. Invariants: pulls that came first go first, so each is done as early as
it can be and none waits for ever; a reader that is slow to take a block does not hold up the next one. Must not know:
weights, gRPC.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
from collections.abc import AsyncGenerator, Awaitable, Callable
from itertools import count

SLOW_S = 0.25
"""After so long the next block is sent beside one that its reader has not taken."""
TELL_AFTER_S = 0.1
TELL_AGAIN_S = 1.0
"""When a pull that waits is told so, before its reader asks another replica."""


class Turns:
    """Used on the event loop only."""

    def __init__(self) -> None:
        self._pulls = count()
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._turn: object = None
        """Of the block that is being written; None: anyone may write."""

    def join(self) -> int:
        """The place of a pull, for all its blocks."""
        return next(self._pulls)

    @contextlib.asynccontextmanager
    async def turn(self, place: int, tell: Callable[[], Awaitable[None]]) -> AsyncGenerator[None, None]:
        """Around the writing of one block. `tell`: says to the reader that it has to wait."""
        if self._turn is not None:
            await self._wait(place, tell)
        loop, turn = asyncio.get_running_loop(), object()
        self._turn = turn
        slow = loop.call_later(SLOW_S, self._end, turn)
        try:
            yield
        finally:
            slow.cancel()
            # Not at once, so that this pull can ask for its next block first.
            loop.call_soon(self._end, turn)

    async def _wait(self, place: int, tell: Callable[[], Awaitable[None]]) -> None:
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (place, turn))
        try:
            await asyncio.wait([turn], timeout=TELL_AFTER_S)
            while not turn.done():
                await tell()
                await asyncio.wait([turn], timeout=TELL_AGAIN_S)
        except BaseException:
            turn.cancel()
            self._end(turn)
            raise

    def _end(self, turn: object) -> None:
        """Let the next one write, if this one's turn is not over already."""
        if self._turn is not turn:
            return
        self._turn = None
        while self._waiting and self._turn is None:
            _, waiting = heapq.heappop(self._waiting)
            if not waiting.done():
                self._turn = waiting
                waiting.set_result(None)
                # Its reader may take nothing, not even that it has to wait.
                asyncio.get_running_loop().call_later(SLOW_S, self._end, waiting)
