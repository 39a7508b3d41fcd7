"""Makes low-priority pulls take turns to send their blocks, so that many readers cannot delay other traffic.

A new reader downloads a complete version of a model. If 64 readers did so at once, they would fill the network queues
for many seconds and delay the publication of the next version. So these pulls send one block (a slice of the model) at
a time.

Earlier pulls have priority, so each finishes as early as possible and none starves. A slow reader delays the next block
by at most SLOW_S.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
from collections.abc import AsyncGenerator, Awaitable, Callable
from itertools import count

SLOW_S = 0.25
"""A turn ends after this time, even if its block is still being sent."""
TELL_AFTER_S = 0.1
TELL_AGAIN_S = 1.0
"""A queued pull notifies its client after TELL_AFTER_S and then at this interval, so that the client does not switch to
another replica.
"""


class Turns:
    """The queue of pulls that are waiting to send. Use it only on the event loop."""

    def __init__(self) -> None:
        self._pulls = count()
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._turn: object = None
        """An object that identifies the current turn, or None if no pull has the turn."""

    def join(self) -> int:
        """Return a new pull's position in the queue, which applies to all its blocks."""
        return next(self._pulls)

    @contextlib.asynccontextmanager
    async def turn(self, place: int, tell: Callable[[], Awaitable[None]]) -> AsyncGenerator[None]:
        """Wait for a turn, and hold it while one block is sent. `tell` notifies the client that the pull is queued."""
        if self._turn is not None:
            await self._wait(place, tell)
        loop, turn = asyncio.get_running_loop(), object()
        self._turn = turn
        slow = loop.call_later(SLOW_S, self._end, turn)
        try:
            yield
        finally:
            slow.cancel()
            # End the turn in the next loop iteration, so that this pull can queue its next block first.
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
        """End `turn` if it is still the current turn, and wake the next pull."""
        if self._turn is not turn:
            return
        self._turn = None
        while self._waiting and self._turn is None:
            _, waiting = heapq.heappop(self._waiting)
            if not waiting.done():
                self._turn = waiting
                waiting.set_result(None)
                # Start the turn's timer now, and not when the woken pull resumes. That pull may be blocked in `tell`
                # because its client is not reading, and would then keep the turn from the other pulls.
                asyncio.get_running_loop().call_later(SLOW_S, self._end, waiting)
