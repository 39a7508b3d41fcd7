"""The background thread of a client, which runs all the client's streams on one asyncio event loop.

Other threads start coroutines only through `submit`. A `LoopTask` is done only when its coroutine has completely
stopped. After `stop`, nothing runs on the loop and `submit` raises Closed.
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
from paramserver.errors import Closed
from paramserver.worker.concurrency import interpreter_exit
from paramserver.worker.concurrency.callbacks import Callbacks
from paramserver.worker.concurrency.user_threads import run_in_thread

T = TypeVar("T")

STOP_TIMEOUT_S = 5.0
LOOK_S = 0.5
"""How often a waiting thread wakes up to check for Ctrl-C. If the signal arrives between CPython's last check and the
blocking system call, it does not interrupt the wait. On a busy machine, this happens to one signal in a few hundred.
"""


def outcome(future: concurrent.futures.Future[T], timeout_s: float = math.inf) -> T:
    """Wait for `future`, and return its result or raise its exception.

    Raise TimeoutError after `timeout_s`, and KeyboardInterrupt within `LOOK_S` of Ctrl-C.
    """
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
    """The future of a coroutine that runs on a `LoopThread`. After `stop`, it raises CancelledError."""

    def __init__(self, thread: LoopThread, coroutine: Coroutine[Any, Any, T], awaits: Coroutine[Any, Any, Any]) -> None:
        super().__init__()
        self._thread = thread
        self._coroutine = coroutine
        self._awaits = awaits
        self._task: asyncio.Task[T] | None = None
        # Mark the future as running. Otherwise `cancel()` could mark it as done while the coroutine is still running.
        self.set_running_or_notify_cancel()

    @property
    def own_thread(self) -> bool:
        """Whether the current thread is the loop thread or the callback thread.

        Neither may wait for this task. The loop thread would deadlock, and the callback thread would block all other
        callbacks.
        """
        return self._thread.inside

    def stop(self) -> None:
        """Request cancellation without waiting. The task is done once its coroutine has exited."""
        self._thread.call_soon(self._cancel)

    def end(self) -> None:
        """Cancel the task and wait until it has stopped, so that the caller can reuse the buffers that it passed."""
        self.stop()
        if not self.own_thread:
            concurrent.futures.wait([self], STOP_TIMEOUT_S)

    def call_back(self, function: Callable[[], Any]) -> None:
        """Call `function()` on the callback thread when the task is done, or immediately if it is already done."""
        self.add_done_callback(lambda _: self._thread.call_back(function))

    def begin(self) -> None:
        """Start the coroutine. This must run on the loop thread."""
        self._task = asyncio.get_running_loop().create_task(self._coroutine)
        self._task.add_done_callback(self._ended)

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _ended(self, task: asyncio.Task[T]) -> None:
        # If the task was cancelled before it started, the inner coroutine was never awaited and must be closed.
        self._awaits.close()
        if task.cancelled():
            self.set_exception(concurrent.futures.CancelledError())
        elif (error := task.exception()) is not None:
            self.set_exception(error)
        else:
            self.set_result(task.result())


class _Loop(asyncio.SelectorEventLoop):
    """An event loop that ignores callbacks scheduled after it was closed.

    gRPC has one event queue per process, and any event loop may forward an event from that queue to another loop. A
    client's last events can therefore arrive after its loop was closed. A standard loop raises an exception for such an
    event. The exception would occur on the forwarding loop, and would interrupt the delivery of another client's
    events. This class drops the event instead.
    """

    def __init__(self) -> None:
        super().__init__(BatchingSelector())

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        try:
            return super().run_in_executor(executor, func, *args)
        except RuntimeError:  # Python stops all thread pools before it exits, but a last push may still need a thread.
            return self.create_task(run_in_thread(lambda: func(*args)))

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
    """A thread that runs an event loop. Any thread may call `submit`."""

    def __init__(self, name: str) -> None:
        self._loop = _Loop()
        self._lock = threading.Lock()
        self._stopped = False
        # The thread is a daemon, so that a training script can exit without calling close().
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._callbacks = Callbacks(f"{name}-callbacks")
        self._thread.start()

    @property
    def inside(self) -> bool:
        """Whether the current thread is the loop thread or the callback thread."""
        return threading.current_thread() is self._thread or self._callbacks.inside

    def call_back(self, function: Callable[[], Any]) -> None:
        """Run a user's callback. From the loop thread, queue it for the callback thread. Otherwise call it directly."""
        if threading.current_thread() is self._thread:
            self._callbacks.call(function)
        else:
            function()

    def submit(self, coroutine: Coroutine[Any, Any, T], awaits: Coroutine[Any, Any, Any] | None = None) -> LoopTask[T]:
        """Start `coroutine` on the loop.

        If `coroutine` wraps another coroutine, pass the inner one as `awaits`. The inner coroutine is then closed even
        if `coroutine` never starts.
        """
        job = LoopTask(self, coroutine, awaits or coroutine)
        try:
            scheduled = self.call_soon(job.begin)
        except BaseException:
            # Waking the loop releases the GIL, so Ctrl-C can arrive here when the coroutine is already running. The
            # caller has no task to stop yet.
            job.end()
            raise
        if not scheduled:
            coroutine.close()
            job._awaits.close()
            interpreter_exit.block_if_exiting()
            raise Closed("the client is closed", "connect() again")
        return job

    def call_soon(self, function: Any) -> bool:
        """Schedule `function` on the loop and return True, or return False if the thread has been stopped."""
        with self._lock:
            if self._stopped:
                return False
            self._loop.call_soon_threadsafe(function)
            return True

    def stop(self) -> None:
        """Cancel all tasks and stop the thread."""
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
