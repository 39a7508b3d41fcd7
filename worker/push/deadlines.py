"""Ends the calls that wait for a step: when the step ends, when their deadline passes, or when they are cancelled.

This is the only place that enforces a step's deadline. When the last call stops waiting for a step, the engine stops
sending it until another call waits.

A step does not start a timer of its own, because that would wake the event loop. One timer is set for the earliest
moment at which any wait needs attention. It usually finds a later step's wait, and is set again.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
from collections.abc import Callable
from typing import TypeVar

from paramserver.worker.cluster.awaited_ranks import AwaitedRanks
from paramserver.worker.concurrency.jobs import Job, JobThread
from paramserver.worker.push.step_in_flight import Ended, StepInFlight, Wait
from paramserver.worker.transport.retry import EARLY_S, Budget

T = TypeVar("T")


class Deadlines:
    """The waits for one engine's steps. Create it on the event loop. Any thread may call `add` and `end_waits`.

    `resume` makes the streams continue a paused step, and `why` describes the cause of a delay.
    """

    def __init__(self, awaited: AwaitedRanks, resume: Callable[[], None], why: Callable[[], str]) -> None:
        self._awaited, self._resume, self._why = awaited, resume, why
        self._loop = asyncio.get_running_loop()
        self._flight: StepInFlight | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = math.inf

    def add(self, flight: StepInFlight, ended: Ended, budget: Budget | None, *, names_ranks: bool = False) -> None:
        """Call `ended` when the step ends or the budget expires. With `names_ranks`, report what delays the step."""
        wait = Wait(ended, budget)
        if budget is not None:
            now_s = self._loop.time()
            wait.check_s = now_s + budget.first_pause_s
            wait.slow_s = now_s + self._awaited.first_s if names_ranks else math.inf
            self._flight, budget.peers = flight, self._awaited
        with flight.lock:
            flight.waits.append(wait)
        if flight.is_paused and budget is not None:
            flight.resume(self._resume)
        if flight.is_over:
            self.end_waits(flight)
        elif min(wait.check_s, wait.slow_s) < self._timer_s:
            self._loop.call_soon_threadsafe(self._look)

    async def wait(self, flight: StepInFlight, budget: Budget | None = None, *, names_ranks: bool = False) -> None:
        """Wait on the event loop until the step is done. Raises its error, or DeadlineExceeded."""
        outcomes: asyncio.Queue[BaseException | None] = asyncio.Queue()

        def ended(_: StepInFlight, error: BaseException | None) -> None:
            self._loop.call_soon_threadsafe(outcomes.put_nowait, error)

        self.add(flight, ended, budget, names_ranks=names_ranks)
        try:
            error = await outcomes.get()
        except asyncio.CancelledError:
            self._remove(flight, ended)
            raise
        if error is not None:
            raise error

    def end_waits(self, flight: StepInFlight) -> None:
        """End all waits for a step that is over."""
        if not self._awaited.is_idle:
            self._loop.call_soon_threadsafe(self._awaited.stop, flight.error is None)
        with flight.lock:
            for wait in flight.waits:
                wait.ended(flight, flight.error)
            flight.waits = []

    def cancel(self, ended: Ended) -> None:
        """End a wait with CancelledError, on the event loop."""
        if self._flight is not None and self._remove(self._flight, ended):
            ended(self._flight, concurrent.futures.CancelledError())

    def close(self) -> None:
        self._flight = None
        self._look()

    def _remove(self, flight: StepInFlight, ended: Ended) -> bool:
        """Remove a wait and return True, unless the step has ended first."""
        with flight.lock:
            if flight.is_over:
                return False
            removed = [wait for wait in flight.waits if wait.ended == ended]
            flight.waits = [wait for wait in flight.waits if wait not in removed]
            if any(wait.budget for wait in removed) and not any(wait.budget for wait in flight.waits):
                flight.pause()
                self._awaited.stop(False)
        return True

    def _look(self) -> None:
        """Check the waits that are due, and set the timer for the next one."""
        if self._timer is not None:
            self._timer.cancel()
        # Clear the time before reading the waits. `add` does the opposite, so one of the two notices a new wait.
        self._timer, self._timer_s = None, math.inf
        flight, now_s, next_s = self._flight, self._loop.time() + EARLY_S, math.inf
        if flight is None or flight.is_over:
            return
        for wait in tuple(flight.waits):
            if wait.slow_s <= now_s:
                wait.slow_s = math.inf
                self._awaited.start()
            if wait.check_s > now_s or self._continues(flight, wait):
                next_s = min(next_s, wait.check_s, wait.slow_s)
        if flight.is_over:  # The step has ended on another thread, which may have found `_awaited` idle.
            self.end_waits(flight)
        if next_s < math.inf:
            self._timer, self._timer_s = self._loop.call_at(next_s, self._look), next_s

    def _continues(self, flight: StepInFlight, wait: Wait) -> bool:
        budget = wait.budget
        assert budget is not None
        if budget.continues(flight.progress, self._why):
            wait.check_s = self._loop.time() + budget.pause_s
            return True
        error = budget.exceeded(self._why())
        if self._remove(flight, wait.ended):
            wait.ended(flight, error)
        return False


class StepJob(Job[T]):
    """A wait for a step that needs nothing from the event loop. `result_of` runs on the thread that ends the step."""

    def __init__(self, thread: JobThread, deadlines: Deadlines, result_of: Callable[[StepInFlight], T]) -> None:
        super().__init__(thread)
        self._deadlines = deadlines
        self._result_of = result_of

    def ended(self, flight: StepInFlight, error: BaseException | None) -> None:
        try:
            value = self._result_of(flight) if error is None and not self._outcomes else None
        except Exception as failure:
            value, error = None, failure
        self.settle(value, error)

    def _cancel(self) -> None:
        self._deadlines.cancel(self.ended)
