"""The background thread of a client, which runs all the client's streams on one asyncio event loop.

Other threads start coroutines only through `submit`. A `LoopTask` is done only when its coroutine has completely
stopped. After `stop`, nothing runs on the loop and `submit` raises Closed.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from paramserver.common.polling import BatchingSelector
from paramserver.errors import Closed
from paramserver.worker.concurrency import interpreter_exit
from paramserver.worker.concurrency.callbacks import Callbacks
from paramserver.worker.concurrency.jobs import STOP_TIMEOUT_S, Job
from paramserver.worker.concurrency.user_threads import run_in_thread

T = TypeVar("T")


class LoopTask(Job[T]):
    """The job of a coroutine that runs on a `LoopThread`."""

    def __init__(self, thread: LoopThread, coroutine: Coroutine[Any, Any, T], awaits: Coroutine[Any, Any, Any]) -> None:
        super().__init__(thread)
        self._coroutine = coroutine
        self._awaits = awaits
        self._task: asyncio.Task[T] | None = None

    def begin(self) -> None:
        """Start the coroutine. This must run on the loop thread."""
        self._task = asyncio.get_running_loop().create_task(self._coroutine)
        self._task.add_done_callback(self._task_ended)

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
        elif not self.done():  # Ctrl-C has stopped `submit` before it scheduled `begin`.
            self._coroutine.close()
            self._awaits.close()
            self.settle(error=concurrent.futures.CancelledError())

    def _start_callbacks(self) -> None:
        self._run_callbacks()  # A task ends on the loop thread.

    def _task_ended(self, task: asyncio.Task[T]) -> None:
        # If the task was cancelled before it started, the inner coroutine was never awaited and must be closed.
        self._awaits.close()
        if task.cancelled():
            self.settle(error=concurrent.futures.CancelledError())
        elif (error := task.exception()) is not None:
            self.settle(error=error)
        else:
            self.settle(task.result())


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
        return threading.current_thread() in (self._thread, self._callbacks.thread)

    def call_back(self, function: Callable[[], Any]) -> None:
        """Run a user's callback. From the loop thread, queue it for the callback thread. Otherwise call it directly."""
        if threading.current_thread() is self._thread:
            self._callbacks.call(function)
        else:
            function()

    def wait_for(self, job: Job[Any], timeout_s: float) -> None:
        """Block the calling thread until the job is done or the time is up. The simulator waits on its own clock."""
        job.block(timeout_s)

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
