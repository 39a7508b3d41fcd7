"""Runs `DistributedOptimizer` when the script's own optimizer updates the weights on each worker.

The servers do not run the optimizer in this mode. They store each step's mean gradient (`gradients/all_reduce.py`).
They also store the weights and the optimizer state from the beginning of the step (`state/shared_state.py`). The
weights and the state are equal on all ranks, so each rank uploads only a part of them, called its *share*.

The ranks upload their shares while they compute the step. They let the servers store the step's mean gradient only
after the upload is complete (S21 shared-state). A restarted rank therefore finds a complete state and every later mean
gradient, and repeats at most one step.

For example, a rank is killed after step 7 has updated its weights, but before it has uploaded the state for step 8. The
restarted rank loads the state for step 7, reads the stored mean of step 7, and repeats the same update.

See docs/adr/0052-any-optimizer-runs-on-the-workers.md.
"""

from __future__ import annotations

import atexit
import contextlib
import copy
import logging
import math
import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch

from paramserver.errors import FailedPrecondition, Gone, ParameterServerError
from paramserver.errors import NonFinite as NonFiniteError
from paramserver.model.spec import NonFinite, Reduction
from paramserver.worker.adapters.pytorch.common.process_group import wrappers_around
from paramserver.worker.adapters.pytorch.optimizer.gradients.all_reduce import AllReduce
from paramserver.worker.adapters.pytorch.optimizer.gradients.collector import Scaling
from paramserver.worker.adapters.pytorch.optimizer.options import Options
from paramserver.worker.adapters.pytorch.optimizer.own_optimizers import OwnOptimizers, OwnSettings
from paramserver.worker.adapters.pytorch.optimizer.participant import WEIGHTS_GONE
from paramserver.worker.adapters.pytorch.optimizer.single_process import SingleProcess, reusable
from paramserver.worker.adapters.pytorch.optimizer.state.boundary import Boundary
from paramserver.worker.adapters.pytorch.optimizer.state.large_objects import OBJECTS, SharingTracker
from paramserver.worker.adapters.pytorch.optimizer.state.shared_state import as_record
from paramserver.worker.adapters.pytorch.optimizer.state.tracking import Tracker
from paramserver.worker.adapters.pytorch.optimizer.weights import loading
from paramserver.worker.adapters.pytorch.optimizer.weights.weight_shares import WeightShares
from paramserver.worker.adapters.pytorch.optimizer.worker_options import check_options, policy_of, unsupported
from paramserver.worker.adapters.pytorch.resume.snapshot import Snapshot, placed
from paramserver.worker.api.model.loop import WorkerSteps
from paramserver.worker.types.param_groups import checked_norm

log = logging.getLogger("paramserver")

_OF_THE_MEAN = ("codec", "log_codec", "reduction")
_OF_THE_UPDATE = ("max_grad_norm", "local_update", "non_finite")
_SEVERAL = "pass a list of optimizers to one DistributedOptimizer"


class _Skipped(Exception):
    """Leaves the optimizer's `step()` after its closure has produced a non-finite gradient."""


def _only_once(loss: Any) -> Callable[[], Any]:
    results = [loss]

    def closure() -> Any:
        if not results:
            raise FailedPrecondition(
                "an optimizer of the list calls the closure several times, which would replace the others' gradients",
                "pass a single optimizer, or use paramserver.torch.Run",
            )
        return results.pop()

    return closure


class WorkerUpdate(SingleProcess):
    """The implementation of `DistributedOptimizer` for an optimizer that runs on the workers."""

    gradients: AllReduce
    tracker: _WorkerTracker | None

    def __init__(
        self, owner: torch.optim.Optimizer, optimizer: Any, source: Any, reason: str, options: Options
    ) -> None:
        """Open the model, and restore the weights and the optimizer state if the run is being resumed.

        `reason` explains why the optimizer runs on the workers. `DistributedOptimizer` documents the other arguments.
        """
        self.optimizers = OwnOptimizers(optimizer)
        source = reusable(source)
        check_options(source, options, reason)
        self._reason, self._max_norm = reason, checked_norm(options.model["max_grad_norm"])
        self._policy = policy_of(options)
        self._rejected_at: int | None = None
        """The number of exchanges when `step()` last raised NonFinite."""
        # The main model only stores weights. Each block comes from one rank, so the sum is that rank's exact values.
        stored = {key: value for key, value in options.model.items() if key not in (*_OF_THE_MEAN, *_OF_THE_UPDATE)}
        stored |= {"reduction": Reduction.SUM, "non_finite": NonFinite.ALLOW}
        super().__init__(OwnSettings(owner, self.optimizers, options.unused), source, options, stored)
        self._names = {id(one): name for name, one in (self._weights.parameters | self._weights.local).items()}
        self._shares = WeightShares(self.model, self._weights, self.deadlocks, self._timeout)
        self._boundary = Boundary()
        self._closing.callback(self._boundary.close)
        self._progress = WorkerSteps(self.model.step, self._settle, self._boundary.iteration)
        self._stored: dict[str, Any] | None = None
        """The stored state from which this process resumed. It is kept until the process has begun the resumed step."""
        self._captured = self._position = 0
        """`_captured` is the last step whose state `capture` has copied.

        `_position` is the number of times that the ranks averaged their gradients before that step.
        """
        self._marked = -1
        """The last step whose beginning the script has marked with `begin_step`."""
        self._trailing = False
        """Whether a marked iteration has made a step. Backward passes then belong to it, until the next mark."""
        self._optimizer_digest = ""
        self._marks = self._late = self._committed = False
        try:
            self._resume()
        except BaseException:
            super().close()
            raise
        self._pid, self._handled = os.getpid(), sys.exception()
        atexit.register(self._at_exit)
        if not reason.startswith("update_on") and self.model.rank == 0:
            log.warning(
                "model %r: the servers do not run %s, so the optimizer runs on the workers", self.model.name, reason
            )

    def _new_gradients(self, undo: contextlib.ExitStack) -> AllReduce:
        mean = {key: value for key, value in self.options.model.items() if key in (*_OF_THE_MEAN, "block_bytes")}
        gradients = AllReduce(
            self.client,
            self.model,
            self._weights,
            mean | {"timeout": self._timeout},
            self.deadlocks,
            overlap=self.options.overlap,
            zeros=self.settings.unused == "zeros",
            computing=self._computing,
            committing=self._committing,
        )
        undo.callback(gradients.disconnect)
        return gradients

    # --- resuming

    def _resume(self) -> None:
        model, progress = self.model, self._progress
        self.shared.open()
        step = min(model.step, self.shared.step or 0)
        if step < model.step - 1:
            raise FailedPrecondition(
                f"model {model.name!r} is at step {model.step}, but the model with its optimizer state is missing",
                "load a checkpoint, or use a new model name",
            )
        if step < model.step:
            model.pull(version=step, out=self.transfer.out, timeout=self._timeout)
            self.transfer.copy_all()
            self._steps.seek(step)
        self._shares.version = self._captured = self._opened_at = step
        self._steps.on_worker = progress
        self._advance(step)
        if not step:
            Snapshot(self.optimizers.capture(self._names))  # This raises now if the state cannot be stored.
            return
        stored = self.shared.read(step)
        # A change copies the stored state as it is, so it still describes the earlier tensors.
        entries = [one for one in model.spec.history or () if one.step >= step]
        self._new_state = copy.deepcopy(self.optimizers.capture(self._names)) if entries else {}
        self._changed = {name for one in entries for name in (*one.added, *one.removed, *one.reset)}
        self.optimizers.restore(self._after_changes(stored), self._names, model.name)
        self._shares.digests = self._shares.current_digests()
        self._optimizer_digest = self._digest_optimizers()
        self.gradients.resume(*stored["exchanges"])
        self._position, self.gradients.detached = self.gradients.position, stored["marks"]
        progress.grad_norm, progress.skipped = stored["last step"]
        self._stored = {key: value for key, value in stored.items() if key != "optimizers"}

    def _after_changes(self, stored: Mapping[str, Any]) -> Mapping[str, Any]:
        """Give the parameters that a change has added or reset the state of a new optimizer."""
        for old, new in zip(stored["optimizers"], self._new_state.get("optimizers", ()), strict=False):
            if isinstance(old.get("state"), Mapping):
                state = {name: one for name, one in old["state"].items() if name not in self._changed}
                state |= {name: placed(one, None, "cpu") for name, one in new["state"].items() if name in self._changed}
                old["state"] = dict(sorted(copy.deepcopy(state).items(), key=lambda item: str(item[0])))
        return stored

    def _digest_optimizers(self) -> str:
        return Snapshot({"": self.optimizers.capture(self._names)["optimizers"]}).digest

    def _restore_optimizers(self) -> None:
        """Undo the script's changes to the optimizer state since `_resume`."""
        if self._digest_optimizers() != self._optimizer_digest:
            self.optimizers.restore(
                self._after_changes(self.shared.read(self._opened_at)), self._names, self.model.name
            )

    def _advance(self, step: int) -> None:
        self._progress.step = self._steps.pushed = step

    def _new_tracker(self, objects: dict[str, Any]) -> Tracker:
        groups, beginning = self.optimizers.storable_groups(), self._beginning
        return _WorkerTracker(self, self.shared, self.model, self._weights, groups, objects, self._timeout, beginning)

    def _beginning(self) -> None:
        """Undo what a restarted script has changed since `track()`, because the stored state includes that change."""
        if self._stored is not None and self.tracker is not None and self.tracker.resumes and not self.started:
            self._restore_optimizers()
            if changed := self._weights.changed()[0]:
                message = "%r resumes within its loop, so the change to %r since track() is undone"
                log.warning(message, self.model.name, changed[0])
                self._reset_weights()
        self._check_before_first_step()

    def _follow(self, *_: Any) -> None:
        raise FailedPrecondition(
            f"track() cannot resume several DistributedOptimizers if one runs on the workers ({self._reason})", _SEVERAL
        )

    def stored_objects(self, step: int) -> Mapping[str, Any]:
        """Return the large `track()` objects as stored for `step`, which is the resumed step or the step before it."""
        assert self._stored is not None
        if step < self._captured:
            with contextlib.suppress(Gone):
                return dict(self.shared.read(step)[OBJECTS])
        return dict(self._stored[OBJECTS])

    def rewind_to(self, step: int) -> None:
        """Repeat the steps since `step` without updating the weights, to bring the tracked objects up to date.

        This is needed if the weights were stored in the middle of an iteration, or if the previous process stored its
        final weights but not the objects that were passed to `track()`.
        """
        log.warning(WEIGHTS_GONE, self.model.name, step)
        self._advance(step)
        self._steps.seek(step)
        self.gradients.replaying = True

    def _make_initial(self, parameters: list[str]) -> None:
        super()._make_initial(parameters)
        self.gradients.disconnect()
        self.gradients.position = 0

    def _import(self, step: int, state: Mapping[str, Any]) -> None:
        shared = self.optimizers.capture(self._names)
        shared |= {OBJECTS: {}, "exchanges": [0, 0], "marks": False, "last step": [None, False]}
        self.gradients.disconnect()
        self.shared.close()
        self._steps.on_worker = None
        self._start_at(step, lambda one: replace(one, records=(*one.records, as_record(step, shared))))
        self._resume()

    def broadcast_parameters(self) -> None:
        if self.started or self.gradients.waiting:
            raise FailedPrecondition(
                "broadcast_parameters() is not available after a step, because the workers have the newest weights",
                "remove the call; the ranks compare their weights in every step",
            )
        self.transfer.copy_all()

    # --- a step

    def begin_step(self) -> None:
        self._marked, self.gradients.detached = self.model.step, False
        if self._trailing:
            self._trailing, self.gradients.passes = False, 0
        super().begin_step()
        self._boundary.reached()
        if self.tracker is None:
            self._store_once()

    def _computing(self) -> None:
        """Start storing the step's initial state, because the backward pass has computed a gradient."""
        if self._trailing:
            return
        self._boundary.reached()
        if not self._checked and not self.started:
            self._check_weights(may_restore=False)
            self._checked = True
        if self.tracker is not None:
            self.tracker.computing()
        else:
            self._store_once()

    def _committing(self) -> list[str]:
        if not self._committed:
            if wrappers_around(self._weights.parameters.values()):
                raise unsupported("DistributedDataParallel", self._reason, "remove the wrapper")
            self._check_resumed()
            self._committed = True
        if self.tracker is not None and not self._trailing:
            self.tracker.before_step()
        elif self.tracker is None:
            self.upload()
            self.wait()
        if not self._trailing:
            self.gradients.kept.release(self._position)
        parameters, buffers = self._weights.changed()
        if outside := [name for name in parameters if name not in self._weights.parameters]:
            raise loading.changed_error(outside, self.model.step)
        return buffers

    def step_with(self, closure: Callable[[], Any], scaling: Scaling | None, timeout: float | None) -> None:
        """Make a step in which the optimizer calls the closure. Each call leaves the mean gradient in `.grad`."""
        if scaling is not None or self.gradients.replaying or not self.optimizers.takes_closure:
            loss = closure()
            self._step(lambda: self._update(scaling, timeout, lambda: _only_once(loss)), scaling, timeout)
            return
        calls = 0

        def averaged() -> Any:
            nonlocal calls
            loss, calls = closure(), calls + 1
            if self._prepare(None, timeout):
                raise _Skipped
            return loss

        def update() -> None:
            if self.tracker is None or not self.tracker.state.loaders:
                self._computing()  # The optimizer may change its state or the weights before it calls the closure.
            with contextlib.suppress(_Skipped):
                self.optimizers.step(skip=False, closure=lambda: averaged)
            if not calls:
                raise FailedPrecondition(
                    f"{self.optimizers.name}.step() did not call its closure",
                    "call the closure yourself, and then step()",
                )

        self._step(update, scaling, timeout)

    def step(self, scaling: Scaling | None, timeout: float | None) -> bool:
        self._step(lambda: self._update(scaling, timeout), scaling, timeout)
        return True

    def _step(self, update: Callable[[], None], scaling: Scaling | None, timeout: float | None) -> None:
        gradients, progress = self.gradients, self._progress
        self._steps.check()
        if gradients.detached and not gradients.replaying:
            message = (
                "the last run marked the beginning of step %d but this run does not, so the gradients are averaged in "
                "step() instead of backward()"
            )
            log.warning(message, progress.step)
        gradients.detached = False
        tracker = self.tracker
        if tracker is not None:
            tracker.stepping()
        if self._trailing:
            # This step has no mark of its own, so the backward passes since the last step belong to it.
            self._trailing, self._late = False, True
            self._computing()
            self._committing()
        else:
            if gradients.discarded and self._marked != progress.step:
                self._check_state_unchanged()
            if tracker is not None and tracker.continues:
                self._committing()
        repeated = gradients.replaying
        if repeated:
            self._committing()
            self._prepare(scaling, timeout)
            if self._stored is not None and progress.step + 1 == self._opened_at:
                progress.grad_norm, progress.skipped = self._stored["last step"]
            self._steps.seek(progress.step + 1)
        else:
            update()
            self._stored = None
        gradients.done()
        gradients.replaying = progress.step + 1 < self._opened_at
        self._weights.changes.begin_step(self._weights.local)
        self._trailing = self._marked == progress.step or (tracker is not None and tracker.within_marks)
        self._late = False
        # A state that was stored at a mark includes the backward passes before that mark.
        gradients.detached = repeated and self._trailing and self._stored is not None and self._stored["marks"]
        self._advance(progress.step + 1)
        self._boundary.stepped()
        self._stepped(identical=gradients.identical)

    def _check_state_unchanged(self) -> None:
        if self.started and self.shared.differs("optimizers", self.optimizers.capture(self._names)["optimizers"]):
            raise FailedPrecondition(
                "an additional backward pass changed the optimizer's state, and a restart could not tell to which "
                "iteration that pass belongs",
                "loop over optimizer.model.steps(), call begin_step() first in each iteration, or use "
                "paramserver.torch.Run",
            )

    def _update(self, scaling: Scaling | None, timeout: float | None, closure: Any = None) -> None:
        self.optimizers.step(skip=self._prepare(scaling, timeout), closure=closure)

    @torch.no_grad()
    def _prepare(self, scaling: Scaling | None, timeout: float | None) -> bool:
        """Leave the unscaled and clipped mean in `.grad`. Return whether the step must be skipped."""
        self.gradients.complete(timeout)
        failed = None if self._policy is NonFinite.ALLOW and scaling is None else self.gradients.non_finite()
        if failed is not None and scaling is None and self._policy is NonFinite.REJECT:
            self._rejected_at = self.gradients.position
            raise NonFiniteError(
                f"mean gradient of step {self.model.step}: nan or infinity in tensor {failed!r}; nothing was applied",
                "every rank gets this error; call zero_grad() and continue with another batch, or pass "
                "non_finite=paramserver.NonFinite.SKIP",
            )
        skip = failed is not None or (scaling is not None and scaling.overflow)
        named, norm = self._weights.parameters, math.nan
        self.settings.check_missing([name for name, one in named.items() if one.grad is None and one.requires_grad])
        if not skip and scaling is not None:
            scaling.unscale(named.values())
        if not skip and self._max_norm is not None:
            norm = float(torch.nn.utils.clip_grad_norm_(list(named.values()), self._max_norm))
        self._progress.grad_norm, self._progress.skipped = None if self._max_norm is None else norm, skip
        return skip

    # --- storing the state

    def _store_once(self) -> None:
        if self._captured < self.model.step:
            self.capture({})
        self.upload()

    def after_repeated_step(self, *, weights: bool) -> None:
        """If a restart has made the script repeat a step, undo the changes that the script made after that `step()`.

        The previous process made the same changes before it stored its state, so they would otherwise be applied twice.
        """
        if self.started and self._stored is not None and self.tracker is not None and not self.gradients.replaying:
            stored, self._stored = self._stored, None
            self._restore_optimizers()
            self.optimizers.restore_groups(stored)
            self.tracker.set_objects(stored[OBJECTS])
            if weights:
                self.transfer.copy_all()

    def capture(self, objects: Mapping[str, Any], *, early: bool = False) -> None:
        """Copy this rank's share of the state with which the current step begins, for a later `upload`.

        `early` is True if the script has not begun that step yet.
        """
        step, gradients, progress = self.model.step, self.gradients, self._progress
        if step <= self._opened_at:
            return
        if step > self._captured:
            self._marks = self._trailing if early else self._marked == step
        if step > self._captured or (self.shared.pending and not early):
            self._position = gradients.at_last_step if self._late else gradients.position
        digests, own = self._shares.current_digests(), self.optimizers.capture(self._names)
        state = {key: own.pop(key) for key in ("the optimizer", "param_groups")} | {"parameters": digests} | own
        state |= {OBJECTS: objects, "exchanges": [gradients.identity, self._position], "marks": self._marks}
        snapshot = self.shared.capture(step, state | {"last step": [progress.grad_norm, progress.skipped]})
        self._captured = step
        if snapshot is not None:
            changed = gradients.changed_buffers if self.model.rank == 0 else ()
            buffers = {name: gradients.values[name].numpy() for name in changed}
            self._shares.capture(digests, snapshot.digest, buffers)

    def upload(self) -> None:
        if self._shares.upload():
            self.gradients.changed_buffers.clear()
        # Uploading the optimizer state may require creating a new model on the servers to hold it. Before creating that
        # model, wait for the upload of the weights. If the ranks have diverged, the upload of the weights fails, and no
        # model is created.
        self.shared.upload(before_moving=self._wait_for_weights)

    def _wait_for_weights(self) -> None:
        with self.shared.explaining():
            self._shares.wait()

    def wait(self) -> None:
        self._wait_for_weights()
        self.shared.wait()

    def flush(self) -> None:
        if self._unstored and self._boundary.signaled:
            self._warn_unstored()
            return
        self.after_repeated_step(weights=True)
        if self._unstored:
            self.capture({} if self.tracker is None else self.tracker.large_objects(), early=True)
        if self.tracker is not None:
            self.tracker.wait()
        self.upload()
        self.wait()

    def _settle(self, version: int | None) -> None:
        """Finish pending uploads before the script reads `version` of the model, where None means the newest version.

        Raises:
            FailedPrecondition: The workers have not uploaded that version yet, so the read would wait forever, or
                return earlier weights.
        """
        self.wait()
        if version == self.model.step > self._shares.version:
            raise FailedPrecondition(
                f"version {version} is not stored yet, because the workers upload it when step {version} begins",
                "first call optimizer.flush() on every rank",
            )
        if version is None and (stored := self._shares.version) < self.model.step:
            raise FailedPrecondition(
                f"the servers have only the weights of step {stored}, because the workers upload those of step "
                f"{self.model.step} when that step begins",
                f"first call optimizer.flush() on every rank; to accept the earlier weights, call "
                f"pull(version={stored}) or save(path, step={stored})",
            )

    def _at_exit(self) -> None:
        if not hasattr(sys, "last_value"):  # Python sets `sys.last_value` after an uncaught exception.
            self._finish()
        else:
            self._forget_rejected()

    def _forget_rejected(self) -> None:
        """If NonFinite has ended the script, let the next run compute that step again instead of reading its mean."""
        if self._rejected_at == self.gradients.position and not self._steps.closed and self._pid == os.getpid():
            with contextlib.suppress(ParameterServerError):
                self.gradients.report_unused()

    @property
    def _unstored(self) -> bool:
        return self._captured < self.model.step or self.shared.pending

    def _warn_unstored(self) -> None:
        message = "model %r does not store an interrupted iteration, so the next run repeats step %d"
        log.warning(message, self.model.name, self.model.step - 1)

    def _finish(self) -> None:
        if self._steps.closed or self._pid != os.getpid() or self.gradients.waiting:
            return
        if self._boundary.interrupted:
            if self.tracker is not None:
                self.tracker.leaving = True
            if self._unstored:
                self._warn_unstored()
            self._forget_rejected()
        else:
            self.flush()
            self.gradients.kept.release(self._position)
            if self.gradients.position > self._position:
                self.gradients.report_unused()

    def close(self) -> None:
        atexit.unregister(self._at_exit)
        try:
            # Store nothing after an exception, because the code after the last step may have run only partly.
            if sys.exception() is self._handled:
                self._finish()
            else:
                self._forget_rejected()
        finally:
            super().close()


class _WorkerTracker(SharingTracker):
    """A tracker that also captures the weights and the optimizer state whenever it captures the tracked objects."""

    def __init__(self, update: WorkerUpdate, *arguments: Any) -> None:
        self._update = update
        super().__init__(*arguments)

    def add(self, follower: Any) -> None:
        self._update._follow()

    def _iteration(self) -> contextlib.AbstractContextManager[None]:
        return self._steps.iteration()

    def start(self, state: dict[str, Any] | None) -> None:
        self._update.gradients.failed_passes = list((state or {}).get("failed passes", ()))
        super().start(state)

    def _since_first_step(self) -> dict[str, Any]:
        return super()._since_first_step() | {"failed passes": self._update.gradients.failed_passes}

    def _read_objects(self, step: int) -> Mapping[str, Any]:
        return self._update.stored_objects(step)

    def computing(self) -> None:
        first = not self._current.computing
        super().computing()
        # Capture the state now instead of in `step()`, so that the upload overlaps with the backward pass.
        if first and self._current.record is None:
            self._current.record = self._capture_in_step()
            self._store()

    def _capture(self, **options: Any) -> bytes:
        self._update.after_repeated_step(weights=not self._current.computing)
        return super()._capture(**options)

    def _capture_shared(self, large: Mapping[str, Any]) -> None:
        self._update.capture(large)

    def _upload(self) -> None:
        self._update.upload()

    def _wait_for_shared(self) -> None:
        if self._current.record_sent:
            self._upload()
        self._update.wait()
