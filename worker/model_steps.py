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
from dataclasses import replace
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
from paramserver.worker.tables.gradient import Rows, checked_rates
from paramserver.worker.tensors import Pushed, Tensors
from paramserver.worker.transport.retry import Budget

T = TypeVar("T")

log = logging.getLogger("paramserver")


def finished(name: str, step: int, until: int, servers: Iterable[str], unit: str = "step") -> str:
    """The warning for a training that is started again after it has ended."""
    return (
        f"nothing to train: model {name!r} is at {unit} {step} of {until} already. "
        f"To continue, request more {unit}s; {start_over(name, servers)}"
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
        """The next step to compute and push. After a restart, it is the model's current step. In asynchronous training
        each rank counts its own steps."""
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
        """Iterate over the remaining steps, for a loop that pushes each of them.

        If no step remains, the `paramserver` logger warns and explains how to start over.

        Args:
            until: The total number of steps, including those of earlier runs.

        Raises:
            Forked: The process was forked.
        """
        return self._until(until, "step")

    def _warn_finished(self, until: int, unit: str) -> None:
        log.warning("%s", finished(self.name, self.step, until, self._engine.servers, unit))

    def _until(self, until: int, unit: str) -> Iterator[int]:
        if self.step >= until:
            self._warn_finished(until, unit)
        while True:
            if self._between_steps is not None:
                self._between_steps()
            if (step := self.step) >= until:
                return
            yield step

    # --- pushing

    def buffer(self) -> Tensors:
        """Allocate gradient arrays that `push_pull` sends without a copy. Do not change them while a step is in flight.

        Returns:
            An uninitialized float32 array of each tensor's shape, by name.

        Raises:
            Closed: The handle is closed.
        """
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
        rows: Rows | None = None,
        table_rates: Mapping[str, float] | None = None,
    ) -> Future[Tensors]:
        """Push this rank's gradient for the current step, and request the updated weights.

        Args:
            gradients: A float array of each tensor's shape, by name: NumPy, CuPy or DLPack, with any strides. They are
                copied, unless they are `Tensors` such as those of `buffer()`, which must not change until the step is
                done. If None, the sum from `accumulate` is pushed.
            step: If given, it must equal `self.step`.
            partial: Allow missing tensors. With parameter groups, a tensor that no rank gives stays unchanged, as in
                PyTorch. Without groups, a block stays unchanged if no rank gives any of its tensors, and otherwise
                missing tensors count as zeros.
            timeout: Seconds until the future raises `DeadlineExceeded`. The default is the client's timeout. After a
                timeout, `wait()` continues the step.
            out: As in `pull`. Do not read it until the step is done.
            hyperparameters: Values for this step only, such as `{"learning_rate": 0.01}`, or a list with one dictionary
                per parameter group. All ranks must pass the same values.
            buffers: The new values of changed buffers, by name. The servers keep those of the lowest rank.
            rows: For each table, a pair of integer keys of any shape and their gradients of shape
                `keys.shape + (dim,)`. They are copied, and the gradients of a repeated key are added. The distinct rows
                of all tables may take at most 256 MiB. With `partial`, tables or all tensors may be missing.
            table_rates: The learning rate of some tables for this step only, by name. All ranks must pass the same
                values. The other tables' rates change in proportion to the model's rate.

        Returns:
            A future of the weights after the step. It completes when the update is applied and on the disks of a
            majority. It may raise `RankTaken`, `StepPassed`, `OutcomeUnknown` or `DeadlineExceeded`.

        Raises:
            InvalidArgument: A gradient has the wrong name, shape or type. Like the following errors, it is raised
                before anything is sent.
            NonFinite: A gradient contains NaN or infinity, and the model's policy rejects it.
            NormTooLarge: The norm exceeds `reject_norm`.
            FailedPrecondition: A step is in flight, `step` is not the current step, or the handle has no rank.
        """

        def prepare(current: int) -> PreparedGradient:
            return self._prepare(gradients, rows, partial, current)

        return self._push_pull(prepare, step, timeout, out, hyperparameters, buffers, table_rates)

    def _push_pull(
        self,
        prepare: Callable[[int], PreparedGradient],
        step: int | None,
        timeout: float | None,
        out: Mapping[str, Any] | None,
        hyperparameters: Hyperparameters | None,
        buffers: Mapping[str, Any] | None,
        table_rates: Mapping[str, float] | None = None,
    ) -> Future[Tensors]:
        self._check()
        with self._lock:
            current = self._ready(step)
            if step is not None and step != current:
                raise FailedPrecondition(f"step {step} cannot be pushed", f"the next step is {current}")
            budget = self._step_budget(timeout)
            target, delivery = self._target(out, None)
            control, given = self._control(hyperparameters, table_rates), self._preparer.buffers(buffers)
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
        table_rates: Mapping[str, float] | None = None,
    ) -> Future[Tensors]:
        """`kind`: SKIP skips the step on all ranks; with EMPTY only the other ranks contribute."""
        nothing = PreparedGradient(kind, None, self._preparer.trained)
        return self._push_pull(lambda _: nothing, None, timeout, out, hyperparameters, buffers, table_rates)

    def begin(
        self,
        *,
        step: int | None = None,
        out: Mapping[str, Any] | None = None,
        hyperparameters: Hyperparameters | None = None,
        table_rates: Mapping[str, float] | None = None,
    ) -> Handover:
        """Begin the current step, to submit its gradients tensor by tensor during the backward pass.

        Blocks are sent in the model's tensor order, so declare the last layer first. Each tensor is checked when you
        put it, because a partly sent step cannot be withdrawn. `clip_norm`, `reject_norm` and `NonFinite.SKIP` need the
        complete gradient, so with them nothing is sent before `finish`.

        Args:
            step: As in `push_pull`.
            out: As in `push_pull`.
            hyperparameters: As in `push_pull`.
            table_rates: As in `push_pull`.

        Returns:
            The open step. No other step can be pushed until it is finished.

        Raises:
            InvalidArgument: An argument is invalid, or gradients were accumulated.
            FailedPrecondition: A step is in flight, `step` is not the current step, or the handle has no rank.
            ParameterServerError: The handle's previous step failed with this error.
        """
        return self._calls.result(self._start_begin(step, out, hyperparameters, table_rates))

    def _start_begin(
        self,
        step: int | None,
        out: Mapping[str, Any] | None,
        hyperparameters: Hyperparameters | None = None,
        table_rates: Mapping[str, float] | None = None,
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
                    f"begin() was called while {self._preparer.accumulated} gradients are accumulated",
                    "push_pull() pushes their sum, discard() drops it",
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
                control=self._control(hyperparameters, table_rates, hold=hold and streamed),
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
                rows = opened._rows.payloads(engine.model)
                self._calls.thread.call_soon(
                    lambda: opened._end(engine, rows)
                )  # also if the future is given up at once
            else:
                taken = self._preparer.prepare(
                    opened._arrays(), partial=bool(opened.missing), step=opened.step, rows=opened._rows
                )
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
        rows: Rows | None = None,
        table_rates: Mapping[str, float] | None = None,
    ) -> Future[Pushed]:
        """Push this rank's gradient without requesting the weights.

        It takes the same arguments and raises the same errors as `push_pull`. In addition, `step` may be an earlier
        step. Nothing is sent then, and the result reports a duplicate.

        Returns:
            A future that completes when every block is applied. `pull()` then returns the new weights.
        """
        self._check()
        with self._lock:
            current = self._ready(step)
            if step is not None and step < current:
                done = Pushed(step=step, version=current, duplicates=self._engine.blocks, duplicate=True)
                return self._calls.start(_value(done), timeout, f"step {step} of {self.name!r}")
            if step is not None and step != current:
                raise FailedPrecondition(f"step {step} cannot be pushed: too far ahead", f"the next step is {current}")
            budget = self._step_budget(timeout)
            control, given = self._control(hyperparameters, table_rates), self._preparer.buffers(buffers)
            taken = self._prepare(gradients, rows, partial, current)
            engine, begin = self._engine, self._submitted(current, taken, None, control, given)

            async def work() -> Pushed:
                begin()
                flight = await engine.wait(budget)
                return Pushed(
                    step=current,
                    version=flight.version,
                    duplicates=flight.duplicates,
                    duplicate=flight.duplicates == engine.blocks,
                )

            self._delivery = None
            self._pending = future = self._future(work(), budget)
            return future

    def accumulate(self, gradients: Mapping[str, Any], *, weight: float = 1.0) -> int:
        """Add `weight * gradients` to a local sum, for gradient accumulation.

        `push_pull()` or `push()` without gradients pushes the sum. It is computed in float32 in the order of the calls,
        so the same calls give bit-identical results.

        Args:
            gradients: A float array of each tensor's shape, by name. They are not modified.
            weight: Pass `1 / n` to average `n` micro-batches.

        Returns:
            The number of gradients in the sum.

        Raises:
            InvalidArgument: A gradient has the wrong name, shape or type.
            FailedPrecondition: A step is in flight.
        """
        self._check()
        with self._lock:
            if self._in_flight():
                raise FailedPrecondition(f"step {self._engine.step} is still in flight", "wait() for it first")
            self._preparer.accumulate(gradients, weight)
            return self._preparer.accumulated

    def discard(self) -> None:
        """Discard the accumulated gradients.

        Raises:
            Closed: The handle is closed.
        """
        self._check()
        self._preparer.discard()

    def wait(self, timeout: float | None = None) -> Tensors:
        """Wait for the last pushed step, and continue it if it timed out.

        Args:
            timeout: Seconds. The default is the client's timeout.

        Returns:
            The weights after the step. After `push`, they are pulled.

        Raises:
            FailedPrecondition: No step was pushed.
            ParameterServerError: Any error of the future of `push_pull`.
        """
        return self.resume(timeout=timeout).result()

    def resume(self, *, timeout: float | None = None) -> Future[Tensors]:
        """Like `wait`, but return a future with a new timeout of `timeout` seconds.

        Raises:
            FailedPrecondition: No step was pushed.
        """
        self._check()
        budget = self._step_budget(timeout)
        engine = self._engine

        async def work() -> Tensors:
            return await self._weights(await engine.wait(budget), budget)

        with self._lock:
            if self._handover is not None:
                raise FailedPrecondition(f"step {self._handover.step} was begun but not finished", "finish() it first")
            if self._pending is None:
                raise FailedPrecondition("no step was pushed", "push_pull() first")
            self._pending = future = self._future(work(), budget)
            return future

    # --- parts

    def _prepare(
        self, gradients: Mapping[str, Any] | None, rows: Rows | None, partial: bool, step: int
    ) -> PreparedGradient:
        summed = self._preparer.rows(rows, partial=partial, step=step)
        return self._preparer.prepare(gradients, partial=partial, step=step, rows=summed)

    def _control(
        self,
        hyperparameters: Hyperparameters | None,
        table_rates: Mapping[str, float] | None = None,
        *,
        hold: bool = False,
    ) -> StepControl:
        """Raises InvalidArgument."""
        engine, plan = self._engine, self._plan
        if table_rates is not None:
            plan = replace(plan, table_rates=checked_rates(engine.model.spec, table_rates))
        return StepControl(engine.layout, plan_of(engine.model.spec, plan, hyperparameters), hold=hold)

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
        absent = () if taken.part is None else taken.part.others - buffers[0]
        control.submit(absent, buffers[1], taken.rows.payloads(engine.model))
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
            raise FailedPrecondition(f"step {current} was begun but not finished", "finish() it first")
        if self._in_flight():
            raise FailedPrecondition(f"step {current} is still in flight", "wait() for it first")
        if isinstance(self._engine, MemberEngine):
            raise FailedPrecondition(f"model {self.name!r} is trained in rounds, not in steps", "use contribute()")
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
            await within(budget, self._engine.pull_after(flight, weights), self._engine.why)
        return weights if self._delivery is None else await self._delivery.of(weights)

    def _empty(self, part: Part | None) -> Collection[int]:
        return () if part is None else frozenset(range(self._engine.layout.blocks)) - part.blocks

    def _future(self, work: Coroutine[Any, Any, T], budget: Budget) -> Future[T]:
        return self._calls.start_step(work, budget, f"step {self._engine.step} of {self.name!r}", self._engine.why)


async def _value(value: T) -> T:
    return value
