"""Finds out whether ranks really disagree on a step's hyperparameters, or an early gradient was merely out of date.

A gradient that is sent during `backward()` carries the hyperparameters of that moment. If the script changes them
before `step()`, a faster rank's final gradient can meet a slower rank's early one. The servers cannot tell this from a
disagreement, so they report a *conflict* to all ranks and apply nothing.

Each rank then stores its final hyperparameters in a record, and sends its step again. It raises the servers' error only
if another rank has stored different ones.

The leader cannot simply wait for a sum with matching hyperparameters. With clipping, a rank releases only complete
sums, so a real disagreement would wait forever. Counting conflicts fails too, because the ranks see different numbers.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from paramserver.common.conditions import Condition
from paramserver.errors import FailedPrecondition
from paramserver.worker.api.model.steps import ModelSteps
from paramserver.worker.concurrency.futures import Future

KEY = "hyperparameters"
_POLL_S = 0.1
"""How often a rank that waits for its repeated step looks for the other ranks' records."""
_CONSTANT = ("the tracked objects", "max_grad_norm")
"""The parts of a step's plan that cannot change between `backward()` and `step()`."""


def is_conflict(error: BaseException | None) -> bool:
    """Return whether an early gradient may have caused this error."""
    if not isinstance(error, FailedPrecondition):
        return False
    return error.condition == Condition.RANKS_DISAGREE and error.field not in _CONSTANT


def settle(steps: ModelSteps, final: Any, send_again: Callable[[], Future[Any]], timeout: float | None) -> bool:
    """Complete the step after a conflict. Return False if another rank's `final` hyperparameters differ.

    Raises:
        DeadlineExceeded: The step is not complete yet.
    """
    step, own = steps.step, repr(final).encode()
    steps.result(steps.put_record(KEY, own, timeout))
    agreeing: set[int] = set()

    def disagree() -> bool:
        index = steps.get_record(step, "", 0, timeout)[1]
        for rank in {one.rank for one in index if (one.key, one.step) == (KEY, step)} - agreeing:
            record, _ = steps.get_record(step, KEY, rank, timeout)
            if record is not None and record.step == step and record.value != own:
                return True
            agreeing.add(rank)
        return False

    done = threading.Event()
    while not disagree():
        done.clear()
        future = send_again()
        future.add_done_callback(lambda _: done.set())
        while not done.wait(_POLL_S):
            if disagree():
                steps.notice_push()
                return False
        if not is_conflict(future.exception()):
            future.result()
            return True
    return False
