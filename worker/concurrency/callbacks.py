"""Runs the user's callbacks on separate threads.

A callback never runs on the client's event loop, so a slow callback can delay other callbacks but not the client.
"""

from __future__ import annotations

import asyncio
import logging
import queue
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, TypeAlias

from paramserver.worker.concurrency.tasks import with_background
from paramserver.worker.concurrency.user_threads import run_in_thread

log = logging.getLogger(__name__)

Progress: TypeAlias = Callable[[int, int], None]
"""A progress callback, which receives the bytes transferred so far and the total bytes."""


class Callbacks:
    """Runs functions in order on one thread, which starts when the first function is queued."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._functions: queue.SimpleQueue[Callable[[], Any] | None] = queue.SimpleQueue()
        self.thread: threading.Thread | None = None

    def call(self, function: Callable[[], Any]) -> None:
        """Queue `function`. Its exceptions are logged. Always call this method from the same thread."""
        if self.thread is None:
            thread = threading.Thread(target=self._run, name=self._name, daemon=True)
            try:
                thread.start()
            except RuntimeError:
                return  # The interpreter is exiting and cannot start threads.
            self.thread = thread
        self._functions.put(function)

    def stop(self, timeout_s: float) -> None:
        """Stop the thread after the queued functions have run. Wait at most `timeout_s` for that."""
        if self.thread is not None:
            self._functions.put(None)
            self.thread.join(timeout_s)

    def _run(self) -> None:
        while (function := self._functions.get()) is not None:
            try:
                function()
            except Exception:
                log.exception("a callback failed")


async def reporting[T](progress: Progress | None, work: Callable[[Progress], Coroutine[Any, Any, T]]) -> T:
    """Run `work(tell)` and return its result. `work` reports its progress to `tell`, which forwards it to `progress`.

    `progress` runs on another thread and always receives the first and the last update. If several updates arrive while
    it is busy, it receives only the newest. If it raises an exception, the work is cancelled and the exception
    propagates.
    """
    if progress is None:
        return await work(lambda *_: None)
    figures: deque[tuple[int, int]] = deque()
    news, idle = asyncio.Event(), asyncio.Event()
    idle.set()
    told = False

    def tell(done: int, total: int) -> None:
        if len(figures) > (not told):
            figures.pop()
        figures.append((done, total))
        idle.clear()
        news.set()

    async def report() -> None:
        nonlocal told
        while True:
            await news.wait()
            news.clear()
            while figures:
                newest = figures.popleft()
                told = True
                await run_in_thread(lambda newest=newest: progress(*newest))  # type: ignore[misc]
            idle.set()

    async def whole() -> T:
        result = await work(tell)
        await idle.wait()
        return result

    return await with_background(whole(), report())
