"""Runs blocking code inside a simulation.

Each program has a thread, but runs only during an event of the scheduler, whose own thread waits meanwhile. Only one
thread runs at any time, so the simulation stays deterministic.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from paramserver.consensus.simulation.errors import Misused, Violated
from paramserver.consensus.simulation.schedule import Scheduler

SECOND_US = 1_000_000


class _Stopped(BaseException):
    """Unwinds a program that is still waiting when its simulation ends."""


class Program(threading.Thread):
    """Starts `work` in the next event. An exception of `work` fails the simulation."""

    def __init__(self, scheduler: Scheduler, name: str, work: Callable[[], None]) -> None:
        super().__init__(name=name, daemon=True)
        self.scheduler = scheduler
        self.finished = False
        self._work = work
        self._error: BaseException | None = None
        self._stopping = False
        self._own_turn, self._schedulers_turn = threading.Semaphore(0), threading.Semaphore(0)
        self.start()
        scheduler.after(0, self._resume)

    def run(self) -> None:
        try:
            self._await_turn()
            self._work()
        except BaseException as error:
            self._error = error
        self.finished = True
        self._schedulers_turn.release()

    def wait(self, subscribe: Callable[[Callable[[], None]], object]) -> None:
        """Call `subscribe(wake)`, and run the simulation until `wake` has been called."""
        if self._stopping:
            raise _Stopped
        subscribe(lambda: self.scheduler.after(0, self._resume))
        self._schedulers_turn.release()
        self._await_turn()

    def stop(self) -> None:
        self._stopping = True
        self._own_turn.release()
        self.join()

    def _await_turn(self) -> None:
        self._own_turn.acquire()
        if self._stopping:
            raise _Stopped

    def _resume(self) -> None:
        self._own_turn.release()
        self._schedulers_turn.acquire()
        if self._error is not None:
            raise Violated(f"{self.name}: {type(self._error).__name__}: {self._error}") from self._error


def current_program() -> Program:
    thread = threading.current_thread()
    if not isinstance(thread, Program):
        raise Misused("only a program can wait for virtual time")
    return thread


def sleep(seconds: float) -> None:
    program = current_program()
    program.wait(lambda wake: program.scheduler.after(round(seconds * SECOND_US), wake))


def wait_until(condition: Callable[[], object], within_s: float, poll_s: float = 0.05) -> bool:
    """Wait until the condition holds, and return False if it does not hold in time."""
    program = current_program()
    scheduler = program.scheduler
    deadline_us, held = scheduler.now_us + within_s * SECOND_US, False

    def poll(wake: Callable[[], None]) -> None:
        nonlocal held
        held = bool(condition())
        if held or scheduler.now_us >= deadline_us:
            wake()
        else:
            scheduler.after(round(poll_s * SECOND_US), lambda: poll(wake))

    program.wait(poll)
    return held


class VirtualTime:
    """An `admin.requests.Clock` on virtual time."""

    sleep = staticmethod(sleep)

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler

    def monotonic(self) -> float:
        return self._scheduler.now_us / SECOND_US
