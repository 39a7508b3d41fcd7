"""Runs several coroutines concurrently, like asyncio.TaskGroup, but raises errors without an ExceptionGroup."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any


async def all_of(coroutines: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run the coroutines concurrently. If one fails, cancel the others and raise its error."""
    tasks = [asyncio.ensure_future(one) for one in coroutines]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def with_background[T](work: Coroutine[Any, Any, T], *others: Coroutine[Any, Any, None]) -> T:
    """Return the result of `work`, running `others` in the background until it finishes.

    If a background coroutine fails, cancel `work` and raise that error.
    """
    working = asyncio.ensure_future(work)
    running: set[asyncio.Future[Any]] = {working, *map(asyncio.ensure_future, others)}
    tasks = list(running)
    try:
        while not working.done():
            done, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            if not working.done():
                for task in done:
                    task.result()
        return working.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def first_of[T](*coroutines: Coroutine[Any, Any, T]) -> T:
    """Return the result or raise the error of the first coroutine that finishes, and cancel the others."""
    tasks = [asyncio.ensure_future(one) for one in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
