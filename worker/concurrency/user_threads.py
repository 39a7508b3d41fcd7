"""Runs user code and slow functions on threads of their own.

Such functions must not block the client's event loop, which renews leases and serves all the client's models. A
function that never returns occupies one daemon thread and blocks nothing else.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any


class _DaemonThreads(Executor):
    """Starts a daemon thread for each function. A pool's threads would delay the interpreter's exit."""

    def submit(self, function: Callable[..., Any], /, *_: Any, **__: Any) -> Future[Any]:
        threading.Thread(target=function, name="paramserver-run-in-thread", daemon=True).start()
        started: Future[Any] = Future()
        started.set_result(None)
        return started


async def run_in_thread[T](function: Callable[[], T]) -> T:
    """Run `function` on a new thread and return its result, or raise its exception.

    If this coroutine is cancelled, the function keeps running and its result is discarded.
    """
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[None] = loop.create_future()
    result: list[T] = []
    errors: list[BaseException] = []

    def tell() -> None:
        if not ended.done():
            ended.set_result(None)

    def run() -> None:
        try:
            result.append(function())
        except BaseException as error:  # The awaiting coroutine reports the error.
            errors.append(error)
        with contextlib.suppress(RuntimeError):  # The loop may have been closed.
            loop.call_soon_threadsafe(tell)

    loop.run_in_executor(_DaemonThreads(), run)
    await ended
    if not errors:
        return result[0]
    if isinstance(errors[0], Exception):
        raise errors[0]
    # Raising SystemExit or KeyboardInterrupt here would stop the event loop and all other calls.
    raise RuntimeError(f"{type(errors[0]).__name__}: {errors[0]}") from errors[0]


async def to_its_end[T](function: Callable[[], T]) -> T:
    """Run `function` as `run_in_thread` does, but wait for it to finish even after a cancellation or a timeout.

    Use this for a function that writes into the user's arrays, so that it never writes after the call has returned.
    """
    work = asyncio.ensure_future(run_in_thread(function))
    while not work.done():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.wait([work])
    return work.result()
