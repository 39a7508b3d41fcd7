"""Lets a coroutine await a function that reports its result through a callback."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


async def result_of[T](ask: Callable[[Callable[[T], None]], object]) -> T:
    """Call `ask(callback)` and return the callback's argument. A callback after cancellation is ignored."""
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()

    def done(result: T) -> None:
        if not future.done():
            future.set_result(result)

    ask(done)
    return await future
