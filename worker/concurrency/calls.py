"""Runs the API calls of a client and its models on the client's background thread, each with a finite timeout.

A call after `close()` raises Closed. In a child process that was forked after connecting, every call raises Forked,
because gRPC does not survive a fork.
"""

from __future__ import annotations

import contextlib
import os
import time
import weakref
from collections.abc import Callable, Collection, Coroutine
from typing import Any, NoReturn, TypeVar

from paramserver.common.errors import Refusal
from paramserver.errors import Closed, Forked
from paramserver.worker.concurrency import interpreter_exit
from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.concurrency.own_time import own_time
from paramserver.worker.concurrency.within import within
from paramserver.worker.transport.refusals import to_error
from paramserver.worker.transport.retry import Budget, Recovery

T = TypeVar("T")

SPAWN_HINT = 'start the child with multiprocessing.get_context("spawn"), or fork before the first connect()'
_instances: weakref.WeakValueDictionary[int, Calls] = weakref.WeakValueDictionary()
_processes: set[int] = set()
"""The ids of the processes that have created a client. A forked child inherits this set, so any id other than its own
belongs to an ancestor process.
"""


def forked_after_connecting() -> bool:
    """Return whether an ancestor process created a client before forking, which can make gRPC unusable here.

    gRPC's threads can outlive a closed client, and they never survive a fork.
    """
    return bool(_processes - {os.getpid()})


class Calls:
    """The background thread and the open or closed state of one client. `timeout_s` is the default timeout."""

    def __init__(
        self, timeout_s: float, thread: LoopThread | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """Start the thread. Raise Forked if this process was forked while a client was open.

        The simulator passes its own `thread` and `clock`.
        """
        for reference in _instances.valuerefs():  # This iterates over a copy, because other threads may be connecting.
            if (other := reference()) and not other.closed and not other.own_process:
                raise Forked("this process was forked while a client was open, so it cannot connect", SPAWN_HINT)
        self.timeout_s = timeout_s
        self.recovery: Recovery | None = None
        self.thread = thread or LoopThread("paramserver-client")
        self.clock = clock
        self.closed: bool = False
        self._pid = os.getpid()
        _instances[id(self)] = self
        _processes.add(self._pid)

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "cannot pickle a paramserver client or model, because it holds connections; pass the servers' addresses "
            "and the model's name, and connect() in the other process, or pickle the result of pull()"
        )

    @property
    def own_process(self) -> bool:
        """Whether this is the process that created the client, rather than a forked child."""
        return os.getpid() == self._pid

    def check_process(self) -> None:
        """Raise Forked if this process is a forked child."""
        if os.getpid() != self._pid:
            raise Forked(
                "this client was created before a fork, which gRPC does not survive",
                f"{SPAWN_HINT}; then connect() in the child",
            )

    def check(self) -> None:
        """Raise Forked or Closed if the client cannot accept calls."""
        self.check_process()
        if self.closed:
            interpreter_exit.block_if_exiting()
            raise Closed("the client is closed", "connect() again")

    def budget(self, timeout_s: float | None, what: str, groups: Collection[int] | None = None) -> Budget:
        """Return the deadline of a call. If `timeout_s` is None, the client's timeout applies. See `Budget.groups`."""
        budget = Budget(self.timeout_s if timeout_s is None else timeout_s, what, self.clock)
        budget.recovery = self.recovery
        budget.groups = groups
        return budget

    def start(
        self,
        work: Coroutine[Any, Any, T],
        timeout_s: float | None,
        what: str,
        why: Callable[[], str] = lambda: "",
        *,
        is_checkpoint: bool = False,
        groups: Collection[int] | None = None,
    ) -> Future[T]:
        """Start `work` on the thread, and fail it with DeadlineExceeded after `timeout_s` or the default timeout.

        The error message includes `what`, the name of the call, and `why()`, the cause of the delay. A checkpoint
        counts as the script's own time.
        """
        try:
            budget = self.budget(timeout_s, what, groups)
        except BaseException:
            work.close()
            raise
        return self._submit(work, budget, what, why, ends=True, is_checkpoint=is_checkpoint)

    def start_within(
        self, work: Coroutine[Any, Any, T], budget: Budget, what: str, why: Callable[[], str]
    ) -> Future[T]:
        """Like `start`, for a call that has already used a part of its `budget`."""
        return self._submit(work, budget, what, why, ends=True)

    def start_step(self, work: Coroutine[Any, Any, T], budget: Budget, what: str, why: Callable[[], str]) -> Future[T]:
        """Start a training step, which enforces `budget` itself. A step that times out is suspended, not cancelled."""
        return self._submit(work, budget, what, why, ends=False)

    def _submit(
        self,
        work: Coroutine[Any, Any, T],
        budget: Budget,
        what: str,
        why: Callable[[], str],
        *,
        ends: bool,
        is_checkpoint: bool = False,
    ) -> Future[T]:
        async def with_our_errors() -> T:
            try:
                with contextlib.nullcontext() if is_checkpoint else own_time.call(is_step=not ends):
                    return await (within(budget, work, why) if ends else work)
            except Refusal as refusal:
                raise to_error(refusal) from None

        return Future(self.thread.submit(with_our_errors(), work), budget, what, why, self.check_process)

    def result(self, future: Future[T]) -> T:
        """Wait for a call and return its result.

        Ctrl-C cancels the call, and KeyboardInterrupt is raised once the call has stopped. A callback must not wait, so
        inside a callback this method raises FailedPrecondition. It raises even if the call is already done, so that a
        program's correctness does not depend on timing.
        """
        try:
            future._refuse_in_callbacks()
            return future.result()
        except Forked:
            raise
        except BaseException:
            future._job.end()
            raise
