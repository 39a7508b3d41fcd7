"""Runs a coroutine with the deadline of an API call."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from paramserver.worker.transport.retry import Budget

T = TypeVar("T")


async def within(budget: Budget, work: Coroutine[Any, Any, T], why: Callable[[], str]) -> T:
    """Return the result of `work`. If `budget` expires first, raise DeadlineExceeded with `why()` as the cause."""
    try:
        async with asyncio.timeout(budget.remaining_s):
            return await work
    except TimeoutError:
        raise budget.exceeded(why()) from None
