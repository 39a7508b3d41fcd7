"""An event loop with simulated time, which jumps to the next timer whenever the loop is idle.

Time does not advance while there is work, so a slow machine misses no deadline, and waiting costs nothing. Do not use
this loop with sockets, because it cannot know that a response is in transit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

LOOK_S = 0.002
"""How often the loop checks whether other threads have finished their work."""


class Clock:
    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


def skip_waits(loop: Any, clock: Clock, may: Callable[[], bool] = lambda: True) -> None:
    """Make `loop` advance `clock` instead of sleeping.

    `may` returns whether all other threads are idle. Threads of `asyncio.to_thread` are tracked automatically.
    """
    select, execute = loop._selector.select, loop.run_in_executor
    running: set[asyncio.Future[Any]] = set()

    def run_in_executor(*arguments: Any) -> Any:
        running.add(future := execute(*arguments))
        future.add_done_callback(running.discard)
        return future

    def skipping(timeout_s: float | None) -> Any:
        if not timeout_s:
            return select(timeout_s)
        if running or not may():
            return select(LOOK_S)
        if not (events := select(0)):
            clock.now_s += timeout_s
        return events

    loop.time, loop.run_in_executor, loop._selector.select = clock, run_in_executor, skipping


def run(main: Coroutine[Any, Any, None]) -> None:
    """Like `asyncio.run`, but with simulated time."""
    with asyncio.Runner() as runner:
        skip_waits(runner.get_loop(), Clock())
        runner.run(main)
