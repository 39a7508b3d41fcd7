"""Long polls at the metadata group's leader. Only the calls whose condition has come true are woken."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

WAIT_MS_MAX = 2000


class Waiting:
    def __init__(self) -> None:
        self._conditions: dict[asyncio.Event, Callable[[], bool]] = {}

    async def until(self, condition: Callable[[], bool], wait_ms: int) -> None:
        """Return when the condition holds, after `wait_ms`, or after `wake(everybody=True)`."""
        if not wait_ms or condition():
            return
        woken = asyncio.Event()
        self._conditions[woken] = condition
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(wait_ms, WAIT_MS_MAX) / 1000):
                    await woken.wait()
        finally:
            del self._conditions[woken]

    def wake(self, *, everybody: bool = False) -> None:
        for woken, condition in self._conditions.items():
            if everybody or condition():
                woken.set()
