"""The future that a non-blocking call, such as `push_pull`, returns."""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Callable
from typing import Any

from paramserver.errors import Cancelled, FailedPrecondition, ParameterServerError
from paramserver.worker.concurrency import interpreter_exit
from paramserver.worker.concurrency.jobs import Job
from paramserver.worker.transport.retry import Budget

GRACE_S = 5.0
"""How long `result()` waits beyond the call's own timeout, in case the call does not stop in time."""


class Future[T]:
    """A call in progress, which ends with a result, an error or a timeout.

    Any number of threads may wait for it. Every method raises `Forked` in a forked child process.

    Examples:
        ```python
        future = model.push_pull(gradients)
        batch = next(batches)  # runs while the step is in flight
        weights = future.result()
        ```
    """

    def __init__(
        self, job: Job[T], budget: Budget, what: str, why: Callable[[], str], check: Callable[[], None]
    ) -> None:
        self._job = job
        self._budget = budget
        self._what = what
        self._why = why
        self._check = check
        self._observed = False
        self._assist: Callable[[float], None] | None = None
        """Lets a waiting thread work on the call for up to this many seconds, instead of being woken by another."""

    def result(self, timeout: float | None = None) -> T:
        """Wait for the call and return its result.

        Args:
            timeout: Seconds to wait. The default is the rest of the call's own timeout. If this wait times out first,
                the call continues and you can wait again.

        Raises:
            DeadlineExceeded: The wait or the call timed out. The message names what the call was waiting for.
            Cancelled: The client was closed.
            FailedPrecondition: A callback of this client waited for an unfinished call, which would deadlock.
            ParameterServerError: The call failed with this error.
        """
        self._observed = True
        return self._wait(timeout)

    def _problem(self) -> str:
        """Return why the call has not succeeded so far, or "" if it has."""
        if self._job.done():
            return str(self._job.exception() or "")
        return "; ".join(filter(None, ("it was still in flight", self._why())))

    def _wait(self, timeout: float | None) -> T:
        self._check()
        job, budget = self._job, self._budget if timeout is None else Budget(timeout, self._what)
        if not job.done():
            self._refuse_in_callbacks()
            if self._assist is not None:
                self._assist(min(budget.timeout_s, self._budget.timeout_s))
            while not job.done():
                # Progress may move the deadline during the wait.
                if not job.wait(budget.remaining_s + (GRACE_S if timeout is None else 0)) and budget.expired:
                    raise budget.exceeded(self._why())
        try:
            return job.result()
        except concurrent.futures.CancelledError:
            interpreter_exit.block_if_exiting()
            raise Cancelled(f"{self._what} was cancelled", "the client was closed while it ran") from None
        except TimeoutError:
            raise budget.exceeded(self._why()) from None
        except ParameterServerError:
            interpreter_exit.block_if_exiting()
            raise

    def _refuse_in_callbacks(self) -> None:
        """Raise FailedPrecondition if the caller is on one of the client's own threads."""
        if self._job.own_thread:
            raise FailedPrecondition(
                f"{self._what} was waited for in a callback",
                "a callback must not block: wait on another thread",
            )

    def done(self) -> bool:
        """Return whether the call has succeeded or failed, without waiting. It raises only `Forked`."""
        self._check()
        return self._job.done()

    def exception(self, timeout: float | None = None) -> ParameterServerError | None:
        """Wait for the call and return its error, or None if it succeeded.

        Args:
            timeout: Seconds, as in `result`.

        Raises:
            DeadlineExceeded: The call is still running after `timeout`.
        """
        self._check()
        try:
            self.result(timeout)
        except ParameterServerError as error:
            if not self._job.done():
                raise
            return error
        return None

    def add_done_callback(self, function: Callable[[Future[T]], Any]) -> None:
        """Call `function(self)` when the call is done. This method raises only `Forked`.

        Callbacks run one at a time on the client's callback thread, or immediately on this thread if the call is
        already done. They may call `push_pull` and `done`, but must not wait.

        Args:
            function: The callback. Its exceptions are logged and otherwise ignored.
        """
        self._check()
        self._job.call_back(lambda: function(self))


async def settled[T](future: Future[T]) -> T:
    """Await the result on the caller's event loop. On cancellation, cancel the call and wait until it has stopped."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()

    def tell() -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(done.set)

    future._job.when_done(tell)
    try:
        await done.wait()
    except asyncio.CancelledError:
        future._job.stop()
        while not future._job.done():
            try:
                await done.wait()
            except asyncio.CancelledError:
                continue  # The call is already being cancelled.
        raise
    return future.result()
