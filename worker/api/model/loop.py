"""Runs a script's training loop, one step at a time, calls the adapters' hooks in it, and stores how it ended."""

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
from paramserver.worker.api.model.leaving import is_break, loop_frame
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.push.loop_ends import CLOSED, LEFT, RUNNING
from paramserver.worker.push.positions import Position

log = logging.getLogger("paramserver")

EXIT_WAIT_S = 10.0
"""How long a normal exit waits for pushes. The limit is short, because the other ranks may never push that step."""
REPEATS_MAX = 100
REPEATED = (
    "the loop over model %r has repeated %s %d %d times, because only a push advances it. To skip a batch, push zeros "
    "instead of using `continue`; with non_finite=NonFinite.SKIP, you can also push a gradient that is not finite"
)
ENDED = "nothing to train: this worker left the loop over model %r at step %d before it was restarted"
NOT_MARKED = "a restarted worker may train on, because the end of the loop over model %r was not stored: %s"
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

    A loop that the script has left early is then marked as closed (S32 ended-loops).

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
        steps.finish_loop(max(0.001, deadline_s - time.monotonic()))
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


class TrackedState(Protocol):
    """The state of `Model.track`, as the loops and pushes of its handle see it."""

    storing: Future[None] | None

    def begin(self, until: int | None) -> None: ...

    def before_push(self) -> Future[None] | None: ...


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
        self.tracker: TrackedState | None = None
        self.has_looped = False
        self._open_until: int | None = None
        """The steps of the running loop. It stays open after a `break` if a variable holds its iterator."""
        self._has_left = False
        """Whether the script left its last loop early, and has not begun another one."""

    @property
    def has_adapter(self) -> bool:
        hooks = self.between_steps, self.when_finished, self.before_stream, self.step_without_gradient, self.on_worker
        return any(hook is not None for hook in hooks)

    @property
    def step(self) -> int:
        self._handle.calls.check_process()
        return self._handle.engine.step if self.on_worker is None else self.on_worker.step

    @property
    def unobserved(self) -> Future[Any] | None:
        """The future of the last push, if the script has never waited for it."""
        return None if self.pending is None or self.pending._observed else self.pending

    def notice_push(self) -> None:
        """Record that the script has learned the outcome of the last push without its future, so closing ignores it."""
        if (future := self.unobserved) is not None:
            future._observed = True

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
        # An adapter that stores its own state repeats its last iteration, and with it the decision to stop.
        is_marked = unit == "step" and self.between_steps is None and self.on_worker is None
        is_marked, self.has_looped = is_marked and self._handle.loop_ends is not None, True
        if self.step >= until:
            self.warn_finished(until, unit)
        elif is_marked and not self._enter(until):
            return
        loop = getattr(loop_frame(), "f_code", None)
        self._open_until = until if is_marked else None
        try:
            yield from self._iterations(until, unit, blocking)
        except GeneratorExit:
            if is_marked and (frame := loop_frame()) and frame.f_code is loop and is_break(frame):
                self._leave(until)
            raise
        finally:
            self._open_until = None

    def _iterations(self, until: int, unit: str, blocking: bool) -> Iterator[int]:
        last, repeats = None, 0
        while True:
            if self.between_steps is not None:
                self.between_steps()
            elif blocking and (future := self.unobserved) is not None:
                future.result()  # Otherwise the loop would compute the same step again.
            if self.tracker is not None:
                self.tracker.begin(until)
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

    # --- a loop that ends early (S32 ended-loops)

    def _enter(self, until: int) -> bool:
        """Return whether a loop with steps left may run."""
        ends = self._handle.loop_ends
        assert ends is not None
        has_ended, ends.has_ended = ends.has_ended, False
        # With tracked state, the script repeats its last iteration, and decides again.
        self._has_left = has_ended and self.tracker is None and until <= ends.own.until and not self.pushed
        if self._has_left:
            log.warning(ENDED, self._handle.name, self.step)
        elif ends.own.state != RUNNING and ends.own.step >= self.step:
            self._mark(state=RUNNING)
        return not self._has_left

    def _leave(self, until: int) -> None:
        if self._handle.calls.own_process and not self._handle.closed and not self._handle.calls.closed:
            self._has_left = True
            self._wait_for_mark(self._mark(state=LEFT, step=max(self.step, self.pushed), until=until))

    def finish_loop(self, timeout: float) -> None:
        """Complete what the loop stores. Call this when the script closes the handle without a failure."""
        if self.tracker is not None and (storing := self.tracker.storing) is not None:
            with contextlib.suppress(ParameterServerError):  # The next run then repeats the last iteration.
                storing.result(timeout)
        if self._open_until is not None:
            self._leave(self._open_until)
        if self._has_left:
            self._has_left = False
            self._wait_for_mark(self._mark(timeout, state=CLOSED))

    def _mark(self, timeout: float | None = None, **changes: Any) -> Future[None]:
        handle, ends = self._handle, self._handle.loop_ends
        assert ends is not None
        ends.own = ends.own._replace(**changes)
        return handle.calls.start(ends.store(), timeout, f"end of the loop of {handle.name!r}", handle.why)

    def _wait_for_mark(self, storing: Future[None]) -> None:
        try:
            storing.result()
        except ParameterServerError as error:  # Python would ignore an error from a generator that it closes.
            log.warning(NOT_MARKED, self._handle.name, error)

    def iteration(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext() if self.on_worker is None else self.on_worker.iteration()

    def report(self, event: str, number: int = 0) -> None:
        for observer in observers:
            observer(event, self, number)
