"""An event loop whose time stands while there is work, and skips to the next timer when there is none.

So all that can happen before a deadline does, however long the machine takes over it, and waiting costs nothing. Not
for sockets: it cannot know that an answer is on its way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

LOOK_S = 0.002
"""How often a loop that may not skip looks whether it may by now."""


class Clock:
    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


def skip_waits(loop: Any, clock: Clock, may: Callable[[], bool] = lambda: True) -> None:
    """`may`: whether no other thread has work either. Those of `asyncio.to_thread` are seen to here."""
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
    """As `asyncio.run`."""
    with asyncio.Runner() as runner:
        skip_waits(runner.get_loop(), Clock())
        runner.run(main)
