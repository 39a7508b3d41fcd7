"""Runs a script's training loop, one step at a time, and calls the adapters' hooks in it."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from types import FrameType
from typing import Any, Protocol

from paramserver.errors import FailedPrecondition, OutcomeUnknown, ParameterServerError
from paramserver.worker.api.model.creation import start_over
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.push.positions import Position

log = logging.getLogger("paramserver")

EXIT_WAIT_S = 10.0
"""How long a normal exit waits for pushes. The limit is short, because the other ranks may never push that step."""
REPEATS_MAX = 100
REPEATED = (
    "the loop over model %r has repeated %s %d %d times, because only a push advances it. To skip a batch, push zeros "
    "instead of using `continue`; with non_finite=NonFinite.SKIP, you can also push a gradient that is not finite"
)
_NO_BATCH = contextlib.nullcontext()

observers: list[Callable[[str, Any, int], None]] = []
"""Callbacks that receive the events of all training loops, as `(event, steps, number)`. `steps` is a `ModelSteps`.

- "step": A step begins.
- "fetch": A tracked data loader fetches a batch.
- "epoch": Epoch `number` begins.
- "end": The loop over `number` steps ends.
- "push": A gradient is pushed.
"""


def finished(name: str, step: int, until: int, servers: Iterable[str], unit: str = "step") -> str:
    """Return the warning for a script that is restarted after its training has finished."""
    return (
        f"nothing to train: model {name!r} is at {unit} {step} of {until} already. "
        f"To continue, request more {unit}s; {start_over(name, servers)}"
    )


def finish_pushes(models: Iterable[TrainingLoop], error: BaseException | None) -> None:
    """Wait for the pushes that the script has not waited for, unless it exits because of a failure.

    Raises:
        OutcomeUnknown: One of them has failed or is unfinished, which the script would otherwise never learn.
    """
    if error is not None and not (isinstance(error, SystemExit) and not error.code):
        return
    deadline_s = time.monotonic() + EXIT_WAIT_S
    problems = []
    for steps in models:
        if (future := steps.unobserved) is not None:
            with contextlib.suppress(ParameterServerError):  # `unnoticed_problem` describes it.
                future._wait(max(0.001, deadline_s - time.monotonic()))
            problems.append(steps.unnoticed_problem())
            future._observed = True
    if cause := "; ".join(filter(None, problems)):
        raise OutcomeUnknown(cause, "call result() on the last push, or abandon it with close(release=False)")


def is_script(frame: FrameType) -> bool:
    """Return whether a frame belongs to the user's code, and not to the client or an adapter."""
    return not frame.f_globals.get("__name__", "").startswith("paramserver.worker.")


@dataclass(slots=True)
class WorkerSteps:
    """The progress of an optimizer that runs on the workers and uploads its results to the servers."""

    step: int
    settle: Callable[[int | None], None]
    """A callback that waits for the optimizer's current upload. Its argument is the version that the script is about to
    read, or None for the newest version.
    """
    iteration: Callable[[], contextlib.AbstractContextManager[None]]
    """Returns a context for one iteration of the script's loop, which notices if an exception ends the loop."""
    grad_norm: float | None = None
    skipped: bool = False


class OpenStream(Protocol):
    """The loop of `Model.stream`, as the pushes of its handle see it."""

    def position_of_push(self, given: Position) -> Position: ...

    def naming_batch(self) -> contextlib.AbstractContextManager[None]: ...

    def close(self) -> None: ...


class TrainingLoop:
    """The loop over the steps of one handle. Its subclass `ModelSteps` pushes them."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle
        self.pending: Future[Any] | None = None
        """The future of the step or contribution that was pushed last."""
        self.pushed = 0
        """One more than the last step that was submitted."""
        self.between_steps: Callable[[], None] | None = None
        """Called by `until` before it yields each step, and before it returns."""
        self.when_finished: Callable[[], None] | None = None
        """Called if a training loop begins with no steps left to run. The callback may raise an error."""
        self.on_worker: WorkerSteps | None = None
        self.stream: OpenStream | None = None
        self.abandoned_batch = ""
        """Describes the batch in which the last stream ended without a push. A later push of it would count twice."""
        self.before_stream: Callable[[], None] | None = None
        """Called by `Model.stream`. An adapter that cannot train on a stream raises an error."""
        self.step_without_gradient: Callable[[], None] | None = None
        """How an adapter makes the step of a skipped or empty batch, if it must make all steps itself."""
        self.adapter_position: Position = None
        """The position that an adapter was given for the step that it is making."""

    @property
    def step(self) -> int:
        self._handle.calls.check_process()
        return self._handle.engine.step if self.on_worker is None else self.on_worker.step

    @property
    def unobserved(self) -> Future[Any] | None:
        """The future of the last push, if the script has never waited for it."""
        return None if self.pending is None or self.pending._observed else self.pending

    def unnoticed_problem(self) -> str:
        """Describe the last push if it has not succeeded and the script has never waited for it, or else return ""."""
        future = self.unobserved
        # A push can complete after its future has timed out.
        if future is None or 0 < self.pushed <= self._handle.engine.step or not (problem := future._problem()):
            return ""
        return f"{future._what} may not have been applied: {problem}"

    def position_of_push(self, given: Position) -> Position:
        """Return the position that a push carries. Raises FailedPrecondition if a stream has no batch for it."""
        if given is None:
            given = self.adapter_position
        if self.stream is not None:
            return self.stream.position_of_push(given)
        if self.abandoned_batch and given is None:
            raise FailedPrecondition(
                f"the loop over model.stream() has ended, and the next one reads {self.abandoned_batch} again",
                "push inside the loop, or keep the iterator in a variable while you call next() on it",
            )
        return given

    def naming_batch(self) -> contextlib.AbstractContextManager[None]:
        """Return a context that adds the offsets of a stream's batch to an error that rejects its gradient."""
        return _NO_BATCH if self.stream is None else self.stream.naming_batch()

    def restore_positions(self, timeout: float | None) -> None:
        """Read the positions again after a `seek`, so that the batch of a repeated step is pending again."""
        positions = self._handle.engine.positions
        if positions.applied is not None:
            what = f"position of {self._handle.name!r}"
            self._handle.calls.result(self._handle.calls.start(positions.restore(self.step), timeout, what))

    def settle(self, version: int | None = None) -> None:
        """If the optimizer runs on the workers, wait for its upload. Call this before the script reads the model.

        `version` is the version that the script will read, or None for the newest version.
        """
        if self.on_worker is not None:
            self.on_worker.settle(version)

    def warn_finished(self, until: int, unit: str) -> None:
        if self.when_finished is not None:
            self.when_finished()
        log.warning("%s", finished(self._handle.name, self.step, until, self._handle.reader.servers, unit))

    def until(self, until: int, unit: str, *, blocking: bool = True) -> Iterator[int]:
        if self.step >= until:
            self.warn_finished(until, unit)
        last, repeats = None, 0
        while True:
            if self.between_steps is not None:
                self.between_steps()
            elif blocking and (future := self.unobserved) is not None:
                future.result()  # Otherwise the loop would compute the same step again.
            if (step := self.step) >= until:
                self.report("end", until)
                self.settle()
                return
            position = step, self._handle.preparer.accumulated
            last, repeats = position, repeats + 1 if position == last else 0
            if repeats == REPEATS_MAX:
                log.warning(REPEATED, self._handle.name, unit, step, repeats)
            self.report("step")
            with self.iteration():
                yield step

    def iteration(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext() if self.on_worker is None else self.on_worker.iteration()

    def report(self, event: str, number: int = 0) -> None:
        for observer in observers:
            observer(event, self, number)
