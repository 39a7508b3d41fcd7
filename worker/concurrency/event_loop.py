"""The background thread of a client: one asyncio event loop that all its streams run on.

Invariants: coroutines reach the loop only through `submit`; a `LoopTask` is done only when nothing of its coroutine
runs any more; after `stop` nothing runs at all and `submit` raises Closed. Must not know: what runs on it.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import math
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from paramserver.common.polling import BatchingSelector
from paramserver.worker.concurrency import interpreter_exit
from paramserver.worker.concurrency.callbacks import Callbacks
from paramserver.worker.errors import Closed

T = TypeVar("T")

STOP_TIMEOUT_S = 5.0
LOOK_S = 0.5
"""How often a waiting thread wakes to notice Ctrl-C. A signal that arrives between CPython's last check and the system
call that waits does not end that wait; on a busy machine this happens to one in some hundreds."""


def outcome(future: concurrent.futures.Future[T], timeout_s: float = math.inf) -> T:
    """Wait for `future`, and return or raise what it ends with. Also raises TimeoutError, and KeyboardInterrupt within
    `LOOK_S` of Ctrl-C."""
    deadline = time.monotonic() + timeout_s
    while True:
        left_s = deadline - time.monotonic()
        try:
            return future.result(max(0.0, min(left_s, LOOK_S)))
        except TimeoutError:
            if future.done():
                return future.result()
            if left_s <= LOOK_S:
                raise


class LoopTask(concurrent.futures.Future[T]):
    """A coroutine that runs on a `LoopThread`. It ends with its result or error, or with CancelledError after
    `stop`."""

    def __init__(self, thread: LoopThread, coroutine: Coroutine[Any, Any, T], awaits: Coroutine[Any, Any, Any]) -> None:
        super().__init__()
        self._thread = thread
        self._coroutine = coroutine
        self._awaits = awaits
        self._task: asyncio.Task[T] | None = None
        self.set_running_or_notify_cancel()  # `cancel()` would say that it is done while it still runs

    @property
    def own_thread(self) -> bool:
        """Whether the calling thread is the one that does the work, or the one for callbacks. It must not wait for this
        job: the first would wait for itself, the second would hold up all other callbacks."""
        return self._thread.inside

    def stop(self) -> None:
        """Cancel it. It is done a little later, when its coroutine has ended."""
        self._thread.call_soon(self._cancel)

    def end(self) -> None:
        """Cancel it, and return when nothing of it runs any more: the caller may use the buffers it was given again."""
        self.stop()
        if not self.own_thread:
            concurrent.futures.wait([self], STOP_TIMEOUT_S)

    def call_back(self, function: Callable[[], Any]) -> None:
        """Call `function()` when it is done, on the thread for callbacks; or at once, if it is done already."""
        self.add_done_callback(lambda _: self._thread.call_back(function))

    def begin(self) -> None:
        """On the loop."""
        self._task = asyncio.get_running_loop().create_task(self._coroutine)
        self._task.add_done_callback(self._ended)

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _ended(self, task: asyncio.Task[T]) -> None:
        self._awaits.close()  # it was never awaited if the job was stopped before it began
        if task.cancelled():
            self.set_exception(concurrent.futures.CancelledError())
        elif (error := task.exception()) is not None:
            self.set_exception(error)
        else:
            self.set_result(task.result())


class _Loop(asyncio.SelectorEventLoop):
    """gRPC has one queue of events for all event loops of a process, and any of these loops may deliver an event to its
    owner. So the last events of a client may arrive after its loop was closed. They are dropped here: asyncio would
    raise, on another client's loop, in the midst of delivering that client's events."""

    def __init__(self) -> None:
        super().__init__(BatchingSelector())

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        try:
            return super().call_soon_threadsafe(callback, *args, context=context)
        except RuntimeError:
            if not self.is_closed():
                raise
            return asyncio.Handle(callback, args, self, context)


class LoopThread:
    """`submit(coroutine)` from any thread."""

    def __init__(self, name: str) -> None:
        self._loop = _Loop()
        self._lock = threading.Lock()
        self._stopped = False
        # A daemon: a training script that ends without close() must not hang on it.
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._callbacks = Callbacks(f"{name}-callbacks")
        self._thread.start()

    @property
    def inside(self) -> bool:
        """Whether the calling thread is this one, or the one for callbacks."""
        return threading.current_thread() is self._thread or self._callbacks.inside

    def call_back(self, function: Callable[[], Any]) -> None:
        """Call a function of the caller's: on the thread for callbacks if this is the event loop's, else at once."""
        if threading.current_thread() is self._thread:
            self._callbacks.call(function)
        else:
            function()

    def submit(self, coroutine: Coroutine[Any, Any, T], awaits: Coroutine[Any, Any, Any] | None = None) -> LoopTask[T]:
        """`awaits`: a coroutine that `coroutine` will await. It is closed if that never happens."""
        job = LoopTask(self, coroutine, awaits or coroutine)
        if not self.call_soon(job.begin):
            coroutine.close()
            job._awaits.close()
            interpreter_exit.rest()
            raise Closed("the client is closed", "connect() again")
        return job

    def call_soon(self, function: Any) -> bool:
        """Call it on the loop. Returns False, and does not call it, if the thread was stopped."""
        with self._lock:
            if self._stopped:
                return False
            self._loop.call_soon_threadsafe(function)
            return True

    def stop(self) -> None:
        """End every task and the thread."""
        with self._lock:
            if self._stopped:
                return
            self._stopped = True
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(STOP_TIMEOUT_S)
        self._callbacks.stop(STOP_TIMEOUT_S)

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
            tasks = asyncio.all_tasks(self._loop)
            for task in tasks:
                task.cancel()
            self._loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        finally:
            self._loop.close()
