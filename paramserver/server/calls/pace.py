"""Spreads a burst of lookups over several iterations of the event loop.

asyncio runs all ready tasks before it polls its sockets again. The lookups of a thousand readers would therefore delay
heartbeats and votes for longer than an election timeout.
"""

from __future__ import annotations

import asyncio
from collections import deque

TURNS_PER_ITERATION = 16


class Pace:
    """Lets a limited number of tasks continue per iteration of the event loop, in the order of their arrival."""

    def __init__(self) -> None:
        self._taken = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def turn(self) -> None:
        """Return at once, unless this iteration has had all its turns."""
        if not self.take_free_turn():
            self._waiting.append(turn := asyncio.get_running_loop().create_future())
            await turn

    def take_free_turn(self) -> bool:
        """Take a turn and return True, unless this iteration has had all its turns."""
        if self._taken >= TURNS_PER_ITERATION:
            return False
        self._take()
        return True

    def _take(self) -> None:
        self._taken += 1
        # The count may span several iterations, so that a quiet server needs no callback for each lookup.
        if self._taken == TURNS_PER_ITERATION // 2:
            asyncio.get_running_loop().call_soon(self._next_iteration)

    def _next_iteration(self) -> None:
        self._taken = 0
        while self._waiting and self._taken < TURNS_PER_ITERATION:
            if not (turn := self._waiting.popleft()).done():
                turn.set_result(None)
                self._take()
