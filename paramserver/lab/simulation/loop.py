"""An event loop on virtual time for code that hands blocking work to threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn, TypeVar

from paramserver.consensus.simulation.loop import VirtualLoop
from paramserver.consensus.storage.memory import PowerLost

T = TypeVar("T")


class ThreadlessLoop(VirtualLoop):
    """Runs each such function as a task, so that the simulation stays deterministic."""

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        async def call() -> T:
            try:
                return func(*args)
            except PowerLost as lost:
                # A task would keep the exception to itself, so an event of the machine raises it.
                self._later(0, partial(_raise, lost))
                never: asyncio.Future[T] = self.create_future()
                return await never

        return self.create_task(call())


def _raise(error: BaseException) -> NoReturn:
    raise error


def threadless_loop(later: Callable[[int, Callable[[], None]], None], now_us: Callable[[], int]) -> ThreadlessLoop:
    return ThreadlessLoop(later, now_us)  # type: ignore[abstract]
