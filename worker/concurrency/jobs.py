"""The outcome of work that another thread may finish.

A script's thread can be interrupted anywhere by Ctrl-C. `concurrent.futures.Future` may then keep its lock, which would
block the thread that finishes the work. A `Job` has no lock, and each of its methods may be interrupted and repeated.
"""

from __future__ import annotations

import contextlib
import math
import queue
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

STOP_TIMEOUT_S = 5.0
LOOK_S = 0.5
"""How often a waiting thread wakes up to check for Ctrl-C. If the signal arrives between CPython's last check and the
blocking system call, it does not interrupt the wait. On a busy machine, this happens to one signal in a few hundred.
"""


class JobThread(Protocol):
    """The methods of `LoopThread` that a job uses."""

    @property
    def inside(self) -> bool: ...

    def call_soon(self, function: Callable[[], Any]) -> bool: ...

    def call_back(self, function: Callable[[], Any]) -> None: ...

    def wait_for(self, job: Job[Any], timeout_s: float) -> None: ...


class Job[T]:
    """Work that ends with a value or an error. Any thread may call the methods. A subclass defines `_cancel`."""

    def __init__(self, thread: JobThread) -> None:
        self._thread = thread
        self._outcomes: list[tuple[Any, BaseException | None]] = []
        """The first entry counts. A repeated `settle` adds another one."""
        self._ended: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._callbacks: deque[Callable[[], Any]] = deque()

    @property
    def own_thread(self) -> bool:
        """Whether the current thread is the loop thread or the callback thread.

        Neither may wait for this job. The loop thread would deadlock, and the callback thread would block all other
        callbacks.
        """
        return self._thread.inside

    def settle(self, value: T | None = None, error: BaseException | None = None) -> None:
        """End the job, unless it has ended already."""
        self._outcomes.append((value, error))
        self._ended.put(None)
        if self._callbacks:
            self._start_callbacks()

    def done(self) -> bool:
        return bool(self._outcomes)

    def exception(self) -> BaseException | None:
        """Return the error of a job that is done, or None if it succeeded."""
        return self._outcomes[0][1]

    def result(self, timeout_s: float = math.inf) -> T:
        """Return the value, or raise the error. Raises TimeoutError if the job is not done within `timeout_s`."""
        if not self._outcomes and not self.wait(timeout_s):
            raise TimeoutError
        value: T
        value, error = self._outcomes[0]
        if error is not None:
            raise error
        return value

    def wait(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s`, and return whether the job is done."""
        self._thread.wait_for(self, timeout_s)
        return bool(self._outcomes)

    def block(self, timeout_s: float) -> None:
        """Block until the job is done, for up to `timeout_s` of real time. Ctrl-C takes effect within LOOK_S."""
        deadline_s = time.monotonic() + timeout_s
        while not self._outcomes and (left_s := deadline_s - time.monotonic()) > 0:
            with contextlib.suppress(queue.Empty):
                self._ended.get(timeout=min(left_s, LOOK_S))
                self._ended.put(None)  # Another thread may be waiting too.

    def when_done(self, function: Callable[[], Any]) -> None:
        """Call `function` on the loop thread when the job is done, or on this thread if it is done already."""
        self._callbacks.append(function)
        if self._outcomes:
            try:
                self._callbacks.remove(function)
            except ValueError:  # The loop thread has taken it.
                return
            function()

    def call_back(self, function: Callable[[], Any]) -> None:
        """Like `when_done`, but use the callback thread in place of the loop thread."""
        self.when_done(lambda: self._thread.call_back(function))

    def stop(self) -> None:
        """Request cancellation without waiting. The job ends with CancelledError once its work has stopped."""
        self._thread.call_soon(self._cancel)

    def end(self) -> None:
        """Cancel the job and wait until it has stopped, so that the caller can reuse the buffers that it passed."""
        self.stop()
        if not self.own_thread:
            self.wait(STOP_TIMEOUT_S)

    def _cancel(self) -> None:
        raise NotImplementedError

    def _start_callbacks(self) -> None:
        """Have the event loop run the callbacks, because an interrupt on this thread could lose one."""
        if not self._thread.call_soon(self._run_callbacks):
            self._run_callbacks()

    def _run_callbacks(self) -> None:
        while True:
            try:
                function = self._callbacks.popleft()
            except IndexError:
                return
            function()
