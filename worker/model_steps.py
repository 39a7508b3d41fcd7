"""The methods of `Model` that push steps: `push_pull`, `push`, `begin`, `accumulate`, `wait`.

Owns the checks of what a call was given, and which step is in flight. Invariants: what was handed to `push_pull` is
copied unless it is a buffer of `buffer()`, which must then rest until the step is done; one step at a time. Must not
know: streams, leaders, how weights are pulled (`model_pull.py`).
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from typing import Any, TypeVar

from paramserver.wire.frames import SKIPPED, PushKind
from paramserver.wire.layout import Flat
from paramserver.wire.plan import Plan
from paramserver.worker.arguments import check_version
from paramserver.worker.concurrency.within import within
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.futures import Future
from paramserver.worker.model_creation import start_over
from paramserver.worker.model_pull import ModelPull
from paramserver.worker.param_groups import Hyperparameters, plan_of
from paramserver.worker.pull.destination import Delivery, Target
from paramserver.worker.pull.parts import Part
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.engine import StepInFlight
from paramserver.worker.push.gradients import GradientPreparer, PreparedGradient
from paramserver.worker.push.handover import Handover
from paramserver.worker.push.rounds import MemberEngine
from paramserver.worker.tensors import Pushed, Tensors
from paramserver.worker.transport.retry import Budget

T = TypeVar("T")

log = logging.getLogger("paramserver")


def finished(name: str, step: int, until: int, servers: Iterable[str], unit: str = "step") -> str:
    """The warning for a training that is started again after it has ended."""
    return (
        f"nothing to train: model {name!r} is at {unit} {step} of {until} already. "
        f"To go on, ask for more {unit}s; {start_over(name, servers)}"
    )


class ModelSteps(ModelPull):
    """The part of `Model` that pushes."""

    _lock: threading.Lock
    _preparer: GradientPreparer
    _pending: Future[Any] | None
    """Of the step or contribution that was pushed last."""
    _handover: Handover | None
    """The step that `begin` opened and `finish` has not closed yet."""
    _given: Tensors | None
    _target_open: Any
    _delivery: Delivery | None
    """How the weights after the step in flight get into the caller's `out`."""
    _plan: Plan
    """What every step of this handle sends besides its hyperparameters."""
    _pushed: int
    """One more than the last step that was submitted."""
    _between_steps: Callable[[], None] | None
    """Called by `steps()` before it yields a step, and before it ends."""

    @property
    def step(self) -> int:
        """The next step to compute, with the weights of `pull()`, and to push with `push_pull`. After a restart it is
        the step that the model is at. Raises Forked."""
        self._calls.check_process()
        return self._engine.step

    @property
    def grad_norm(self) -> float | None:
        """The norm of the last step's mean gradient before clipping, the same on every rank. It is NaN if the step was
        skipped, and None without `max_grad_norm` or before the first step."""
        norm = self._engine.norm
        if self._plan.max_grad_norm is None or not self._pushed:
            return None
        return norm if norm >= 0 else math.nan

    @property
    def skipped(self) -> bool:
        """Whether the last step was skipped on all ranks because a gradient was not finite. Only a model with parameter
        groups reports this."""
        return self._engine.norm == SKIPPED

    def steps(self, until: int) -> Iterator[int]:
        """The steps from the current one until the model has made `until`: `for step in model.steps(500)`, in a loop
        that pushes each. If all were made before, a warning says so, and how to start over. It goes to the logger
        "paramserver", which prints it unless it was configured otherwise. Raises Forked."""
        return self._until(until, "step")

    def _until(self, until: int, unit: str) -> Iterator[int]:
        if self.step >= until:
            log.warning("%s", finished(self.name, self.step, until, self._engine.servers, unit))
        while True:
            if self._between_steps is not None:
                self._between_steps()
            if (step := self.step) >= until:
                return
            yield step

    # --- pushing

    def buffer(self) -> Tensors:
        """New, uninitialized arrays to write gradients into: name -> float32 array of the tensor's shape. `push_pull`
        sends them without copying them first, so they must not change until the step is done. Raises Closed, Forked."""
        self._check()
        return Tensors(self._engine.layout)

    def push_pull(
        self,
        gradients: Mapping[str, Any] | None = None,
        *,
        step: int | None = None,
        partial: bool = False,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
        hyperparameters: Hyperparameters | None = None,
        buffers: Mapping[str, Any] | None = None,
    ) -> Future[Tensors]:
        """Push this rank's gradient of the current step. The future has the weights after the step, once the update was
        applied and is on the disks of a majority.

        gradients: name -> array of the tensor's shape, of any float type: NumPy, CuPy, or anything with DLPack. They
            are copied, with any strides, unless they are `Tensors`, such as those of `buffer()`, which must not change
            until the step is done. None: the sum of what was given to `accumulate`.
        step: a check: it must be `self.step`.
        partial: whether tensors may be missing. A block in which none of its tensors is given is sent as empty, in a
            few bytes; if it is empty for all ranks, only its version changes. In other blocks missing tensors count as
            zeros. With parameter groups, a tensor that no rank gives is left unchanged, as in PyTorch.
        timeout: seconds until the future ends with DeadlineExceeded; None: the client's. Nothing is lost then: `wait()`
            goes on with the step.
        out: `Tensors` to fill and return in place of new ones; do not read them until the step is done. Or name ->
            array of yours (any float type; NumPy, CuPy or DLPack), to fill in addition to what is returned. Either is
            filled only when all weights are there: if the future ends with an error, nothing in it has changed. After a
            DeviceFailed while copying it holds a mixture.
        hyperparameters: overrides those of the parameter groups for this step only, such as `{"learning_rate": 0.01}`
            for all groups, or a list with one dictionary per group. All ranks must pass the same values.
        buffers: name -> new value, for buffers that have changed. The values of the lowest rank count.

        Raises at once, with nothing sent: InvalidArgument (it names each tensor, what was expected and what was
        received), NonFinite and NormTooLarge (by policy), FailedPrecondition (a step is in flight; another step; no
        rank), Closed, Forked. The future raises RankTaken, StepPassed, OutcomeUnknown (the handle was closed
        meanwhile), DeadlineExceeded."""

        def prepare(current: int) -> PreparedGradient:
            return self._preparer.prepare(gradients, partial=partial, step=current)

        return self._push_pull(prepare, step, timeout, out, hyperparameters, buffers)

    def _push_pull(
        self,
        prepare: Callable[[int], PreparedGradient],
        step: int | None,
        timeout: float | None,
        out: Mapping[str, Any] | None,
        hyperparameters: Hyperparameters | None,
        buffers: Mapping[str, Any] | None,
    ) -> Future[Tensors]:
        self._check()
        with self._lock:
            current = self._ready(step)
            if step is not None and step != current:
                raise FailedPrecondition(f"step {step} cannot be pushed", f"the next step is {current}")
            budget = self._step_budget(timeout)
            target, delivery = self._target(out, None)
            control, given = self._control(hyperparameters), self._preparer.buffers(buffers)
            taken = prepare(current)
            if isinstance(out, Tensors) and out.flat is taken.gradient:
                raise InvalidArgument("out is the gradient's own buffer", "pass another one")
            engine, begin = self._engine, self._submitted(current, taken, target, control, given)

            async def work() -> Tensors:
                begin()
                return await self._weights(await engine.wait(budget), budget)

            self._delivery = delivery
            self._pending = future = self._future(work(), budget)
            return future

    def _push_pull_without_gradient(
        self,
        kind: PushKind,
        timeout: float | None,
        out: Mapping[str, Any] | None,
        hyperparameters: Hyperparameters | None,
        buffers: Mapping[str, Any] | None,
    ) -> Future[Tensors]:
        """`kind`: SKIP skips the step on all ranks; with EMPTY only the other ranks contribute."""
        nothing = PreparedGradient(kind, None, self._preparer.trained)
        return self._push_pull(lambda _: nothing, None, timeout, out, hyperparameters, buffers)

    def begin(
        self,
        *,
        step: int | None = None,
        out: Mapping[str, Any] | None = None,
        hyperparameters: Hyperparameters | None = None,
    ) -> Handover:
        """Begin the current step, for gradients that are computed one by one. What `put` is given is sent while others
        are still being computed, in the model's order of tensors, which is best if that is the order of the backward
        pass: the last layer first. No other step can be pushed until `finish` is done.

        step, out, hyperparameters: as of `push_pull`.

        Each tensor is checked by itself when it is put, because a step that was sent in part cannot be taken back. With
        `clip_norm`, `reject_norm` or non_finite=SKIP, which depend on the whole gradient, nothing is sent before
        `finish` (`Handover.streamed` is False).

        Raises InvalidArgument, FailedPrecondition (a step is in flight; another step; no rank), Closed, Forked, and
        what ended the handle's last step."""
        return self._calls.result(self._start_begin(step, out, hyperparameters))

    def _start_begin(
        self,
        step: int | None,
        out: Mapping[str, Any] | None,
        hyperparameters: Hyperparameters | None = None,
        *,
        hold: bool = False,
    ) -> Future[Handover]:
        """`hold`: nothing is applied before `finish`, and until then `_withdraw` takes the step back."""
        self._check()
        with self._lock:
            current = self._ready(step)
            if step is not None and step != current:
                raise FailedPrecondition(f"step {step} cannot be begun", f"the next step is {current}")
            if self._preparer.accumulated:
                raise InvalidArgument(
                    f"a step that is handed over, and {self._preparer.accumulated} gradients that were accumulated",
                    "push_pull() pushes their sum, discard() forgets it",
                )
            engine, preparer = self._engine, self._preparer
            target, delivery = self._target(out, None)
            if self._given is None:
                self._given = Tensors(engine.layout)
            if out is self._given:
                raise InvalidArgument("out is the gradient's own buffer", "pass another one")
            streamed = preparer.piecewise
            opened = Handover(
                step=current,
                preparer=preparer,
                layout=engine.layout,
                buffer=self._given,
                streamed=streamed,
                control=self._control(hyperparameters, hold=hold and streamed),
                check=self._check,
                send=lambda blocks: self._calls.thread.call_soon(lambda: engine.hand_over(blocks)),
                finish=self._finish,
            )

            async def work() -> Handover:
                if streamed:
                    opened._begin(engine, target)
                self._handover, self._target_open = opened, target
                return opened

            self._delivery = delivery
            self._pending = future = self._calls.start(work(), None, f"step {current} of {self.name!r}")
            return future

    def _finish(self, opened: Handover, timeout: float | None) -> Future[Tensors]:
        budget = self._step_budget(timeout)
        with self._lock:
            self._handover, target = None, self._target_open
            engine = self._engine
            begin = None
            if opened.streamed:
                self._pushed = opened.step + 1
                self._calls.thread.call_soon(lambda: opened._end(engine))  # also when the future is given up at once
            else:
                taken = self._preparer.prepare(opened._arrays(), partial=bool(opened.missing), step=opened.step)
                begin = self._submitted(opened.step, taken, target, opened._control, opened._buffers)

            async def work() -> Tensors:
                if begin is not None:
                    begin()
                return await self._weights(await engine.wait(budget), budget)

            self._pending = future = self._future(work(), budget)
            return future

    def _withdraw(self, timeout: float | None) -> None:
        """Take back a step that was begun with a hold and is not finished."""
        what = f"withdrawing step {self._engine.step} of {self.name!r}"
        self._calls.result(self._calls.start(self._engine.withdraw(), timeout, what, self._engine.why))
        self._handover = None

    def push(
        self,
        gradients: Mapping[str, Any] | None = None,
        *,
        step: int | None = None,
        partial: bool = False,
        timeout: float | None = None,
        hyperparameters: Hyperparameters | None = None,
        buffers: Mapping[str, Any] | None = None,
    ) -> Future[Pushed]:
        """Push this rank's gradient of the current step, without having weights sent back. The future is done when
        every block was applied; `pull()` then returns the weights.

        gradients, partial, timeout, hyperparameters, buffers: as of `push_pull`.
        step: `self.step`, or an earlier one, which was applied already: then nothing is sent, and the result is a
            duplicate with the current version.

        Raises as `push_pull`, at once and with the future."""
        self._check()
        with self._lock:
            current = self._ready(step)
            if step is not None and step < current:
                done = Pushed(step=step, version=current, duplicates=self._engine.layout.blocks, duplicate=True)
                return self._calls.start(_value(done), timeout, f"step {step} of {self.name!r}")
            if step is not None and step != current:
                raise FailedPrecondition(f"step {step} cannot be pushed: too far ahead", f"the next step is {current}")
            budget = self._step_budget(timeout)
            control, given = self._control(hyperparameters), self._preparer.buffers(buffers)
            taken = self._preparer.prepare(gradients, partial=partial, step=current)
            engine, begin = self._engine, self._submitted(current, taken, None, control, given)

            async def work() -> Pushed:
                begin()
                flight = await engine.wait(budget)
                return Pushed(
                    step=current,
                    version=flight.version,
                    duplicates=flight.duplicates,
                    duplicate=flight.duplicates == engine.layout.blocks,
                )

            self._delivery = None
            self._pending = future = self._future(work(), budget)
            return future

    def accumulate(self, gradients: Mapping[str, Any], *, weight: float = 1.0) -> int:
        """Add `weight * gradients` to a sum, which `push_pull()` or `push()` without gradients then pushes: for batches
        that are computed in pieces. Returns how many gradients are in the sum.

        gradients: as of `push_pull`, of all tensors; they are not changed. The sum is ((w0 * g0 + w1 * g1) + w2 * g2) +
            ..., in the order of the calls, element by element, each operation rounded to float32 (no multiplication
            where the weight is 1): the same calls give the same bits.
        weight: 1 / n of n pieces makes it the mean.

        Raises InvalidArgument, FailedPrecondition (a step is in flight: `wait` for it), Closed, Forked."""
        self._check()
        with self._lock:
            if self._in_flight():
                raise FailedPrecondition(f"step {self._engine.step} is still in flight", "wait() for it first")
            self._preparer.accumulate(gradients, weight)
            return self._preparer.accumulated

    def discard(self) -> None:
        """Forget what was accumulated. Raises Closed, Forked."""
        self._check()
        self._preparer.discard()

    def wait(self, timeout: float | None = None) -> Tensors:
        """Wait for the step that was pushed last, and return the weights after it. Waits for `timeout` seconds (None:
        the client's), and goes on with a step whose time was up. After `push` the weights are pulled. Raises
        FailedPrecondition (nothing was pushed), and what the futures of `push_pull` raise."""
        return self.resume(timeout=timeout).result()

    def resume(self, *, timeout: float | None = None) -> Future[Tensors]:
        """`wait` as a future, with a new budget of `timeout` seconds. Raises FailedPrecondition, Closed, Forked."""
        self._check()
        budget = self._step_budget(timeout)
        engine = self._engine

        async def work() -> Tensors:
            return await self._weights(await engine.wait(budget), budget)

        with self._lock:
            if self._handover is not None:
                raise FailedPrecondition(f"step {self._handover.step} is not handed over", "finish() it first")
            if self._pending is None:
                raise FailedPrecondition("no step was pushed", "push_pull() first")
            self._pending = future = self._future(work(), budget)
            return future

    # --- parts

    def _control(self, hyperparameters: Hyperparameters | None, *, hold: bool = False) -> StepControl:
        """Raises InvalidArgument."""
        engine = self._engine
        return StepControl(engine.layout, plan_of(engine.model.spec, self._plan, hyperparameters), hold=hold)

    def _submitted(
        self,
        step: int,
        taken: PreparedGradient,
        target: Target | None,
        control: StepControl,
        buffers: tuple[set[int], Flat | None],
    ) -> Callable[[], object]:
        """The function that begins a step whose gradient is complete. It must be called on the event loop."""
        engine, empty = self._engine, self._empty(taken.part)
        control.submit(() if taken.part is None else taken.part.others - buffers[0], buffers[1])
        self._pushed = step + 1
        return lambda: engine.begin(step, taken.kind, taken.gradient, target, empty, control=control)

    def _step_budget(self, timeout: float | None) -> Budget:
        return Budget(
            self._calls.timeout_s if timeout is None else timeout, f"step {self._engine.step} of {self.name!r}"
        )

    def _ready(self, step: int | None) -> int:
        """The step that may be pushed now. Raises FailedPrecondition if none may."""
        current = self._engine.step
        if step is not None:
            check_version("step", step)
        if self._handover is not None:
            raise FailedPrecondition(f"step {current} is being handed over", "finish() it first")
        if self._in_flight():
            raise FailedPrecondition(f"step {current} is still in flight", "wait() for it first")
        if isinstance(self._engine, MemberEngine):
            raise FailedPrecondition(
                f"model {self.name!r} is trained in rounds, not in steps", "contribute() is for it"
            )
        if self._engine.rank is None:
            raise FailedPrecondition(f"model {self.name!r} was opened without a rank", "open it with rank=...")
        return current

    def _in_flight(self) -> bool:
        """Whether a step was pushed and is not done. It may be in flight although its future ended, for lack of
        time."""
        if self._handover is not None:
            return True
        return self._pending is not None and (not self._pending._job.done() or self._engine.in_flight)

    async def _weights(self, flight: StepInFlight, budget: Budget) -> Tensors:
        weights: Any = flight.tensors
        if weights is None:
            weights = Tensors(self._engine.layout)
            await within(budget, self._engine.pull(weights, version=flight.version), self._engine.why)
        return weights if self._delivery is None else await self._delivery.of(weights)

    def _empty(self, part: Part | None) -> Collection[int]:
        return () if part is None else frozenset(range(self._engine.layout.blocks)) - part.blocks

    def _future(self, work: Coroutine[Any, Any, T], budget: Budget) -> Future[T]:
        return self._calls.start_step(work, budget, f"step {self._engine.step} of {self.name!r}", self._engine.why)


async def _value(value: T) -> T:
    return value
