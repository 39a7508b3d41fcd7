"""How calls of a client and of its models run: each on the client's own thread, with one finite budget.

Owns that thread, and whether calls are still taken. Invariants: a call after `close()` raises Closed; in a process that
forked from the one that connected every call raises Forked, for gRPC does not survive a fork. Must not know: what is
called.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from paramserver.common.errors import Refusal
from paramserver.worker.concurrency import interpreter_exit
from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.concurrency.within import within
from paramserver.worker.errors import Closed, Forked
from paramserver.worker.transport.refusals import to_error
from paramserver.worker.transport.retry import Budget

T = TypeVar("T")

SPAWN_HINT = 'start the child with multiprocessing.get_context("spawn"), or fork before the first connect()'
_instances: weakref.WeakValueDictionary[int, Calls] = weakref.WeakValueDictionary()
_processes: set[int] = set()
"""This process and its ancestors by fork, if they have had a client."""


def forked_after_connecting() -> bool:
    """Whether gRPC may be unusable here. Its threads can outlive a closed client, but never survive a fork."""
    return bool(_processes - {os.getpid()})


class Calls:
    """Of one client. `timeout_s`: of calls that are given none."""

    def __init__(self, timeout_s: float) -> None:
        """Raises Forked."""
        for reference in _instances.valuerefs():  # a copy, because other threads may be connecting
            if (other := reference()) and not other.closed and not other.own_process:
                raise Forked("this process was forked while a client was open, so it cannot connect", SPAWN_HINT)
        self.timeout_s = timeout_s
        self.thread = LoopThread("paramserver-client")
        self.closed: bool = False
        self._pid = os.getpid()
        _instances[id(self)] = self
        _processes.add(self._pid)

    @property
    def own_process(self) -> bool:
        """False in a process that forked from the one that connected."""
        return os.getpid() == self._pid

    def check_process(self) -> None:
        """Raises Forked."""
        if not self.own_process:
            raise Forked(
                "this client was created before a fork, which gRPC does not survive",
                f"{SPAWN_HINT}; then connect() in the child",
            )

    def check(self) -> None:
        """Raises Closed, Forked."""
        self.check_process()
        if self.closed:
            interpreter_exit.rest()
            raise Closed("the client is closed", "connect() again")

    def start(
        self, work: Coroutine[Any, Any, T], timeout_s: float | None, what: str, why: Callable[[], str] = lambda: ""
    ) -> Future[T]:
        """Run `work` on the thread, and end it with DeadlineExceeded after `timeout_s` (None: the client's). `what` it
        is and `why` it takes so long are said in that error."""
        try:
            budget = Budget(self.timeout_s if timeout_s is None else timeout_s, what)
        except BaseException:
            work.close()
            raise
        return self._submit(work, budget, what, why, ends=True)

    def start_step(self, work: Coroutine[Any, Any, T], budget: Budget, what: str, why: Callable[[], str]) -> Future[T]:
        """Run `work`, which keeps to `budget` itself: a step whose time is up rests, and is not ended."""
        return self._submit(work, budget, what, why, ends=False)

    def _submit(
        self, work: Coroutine[Any, Any, T], budget: Budget, what: str, why: Callable[[], str], *, ends: bool
    ) -> Future[T]:
        async def with_our_errors() -> T:
            try:
                return await (within(budget, work, why) if ends else work)
            except Refusal as refusal:
                raise to_error(refusal) from None

        return Future(self.thread.submit(with_our_errors(), work), budget, what, why, self.check_process)

    def result(self, future: Future[T]) -> T:
        """Wait for it. Ctrl-C ends the call, and is raised when nothing of it runs any more. In a callback waiting is
        refused even if the call is done: whether a program works must not depend on how fast the answer came."""
        try:
            future._refuse_in_callbacks()
            return future.result()
        except Forked:
            raise
        except BaseException:
            future._job.end()
            raise
