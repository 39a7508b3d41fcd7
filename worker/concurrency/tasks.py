"""Running several coroutines as one. Like asyncio.TaskGroup, but errors are raised as they are, not in exception
groups.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any, TypeVar

T = TypeVar("T")


async def all_of(coroutines: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run all at the same time. The first error ends the others and is raised."""
    tasks = [asyncio.ensure_future(one) for one in coroutines]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def beside(work: Coroutine[Any, Any, T], *others: Coroutine[Any, Any, None]) -> T:
    """The result of `work`. `others` run as long as it does; an error in one of them ends it, and is raised."""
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


async def first_of(*coroutines: Coroutine[Any, Any, T]) -> T:
    """Return or raise as the first coroutine to finish does, and cancel the others."""
    tasks = [asyncio.ensure_future(one) for one in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
