"""An event loop on virtual time for code that hands blocking work to threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar

from paramserver.consensus.simulation.loop import VirtualLoop

T = TypeVar("T")


class ThreadlessLoop(VirtualLoop):
    """Runs each such function as a task, so that the simulation stays deterministic."""

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        async def call() -> T:
            return func(*args)

        return self.create_task(call())


def threadless_loop(later: Callable[[int, Callable[[], None]], None], now_us: Callable[[], int]) -> ThreadlessLoop:
    return ThreadlessLoop(later, now_us)  # type: ignore[abstract]
