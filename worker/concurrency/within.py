"""Runs a coroutine with the deadline of an API call."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import Any

from paramserver.worker.transport.retry import BUDGET, TRANSFERRED, Budget


async def within[T](budget: Budget, work: Coroutine[Any, Any, T], why: Callable[[], str]) -> T:
    """Return the result of `work`. If `budget` expires first, raise DeadlineExceeded with `why()` as the cause."""
    loop, blocks = asyncio.get_running_loop(), set[Hashable]()
    TRANSFERRED.set(blocks)
    BUDGET.set(budget)
    timer: asyncio.TimerHandle | None

    def check_progress() -> None:
        nonlocal timer
        if budget.continues(len(blocks), why):
            timer = loop.call_later(budget.pause_s, check_progress)
        elif not limit.expired():
            limit.reschedule(loop.time())

    timer = loop.call_later(budget.pause_s, check_progress) if budget.renews or budget.recovery else None
    try:
        async with asyncio.timeout(budget.remaining_s if budget.is_fixed else None) as limit:
            return await work
    except TimeoutError:
        raise budget.exceeded(why()) from None
    finally:
        if timer is not None:
            timer.cancel()
        # The function refers to itself and to this task. That cycle would keep the result until a garbage collection.
        check_progress = None  # type: ignore[assignment]
