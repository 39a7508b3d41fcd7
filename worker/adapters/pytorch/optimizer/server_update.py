"""Runs `DistributedOptimizer` for a single process whose optimizer runs on the servers.

`ServerUpdate` checks each step, has `GradientCollector` send the gradients, and has `WeightTransfer` copy the new
weights into the module.

The servers apply nothing until `step` has checked the gradients and the parameters. The checks reject any change that
would make the result differ from the result of PyTorch's own optimizer.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

import torch

from paramserver.errors import FailedPrecondition, Gone, InvalidArgument, NonFinite, NormTooLarge
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.numerics.tables.keys import Distinct
from paramserver.numerics.types import Flat
from paramserver.worker.adapters.pytorch.common.process_group import wrappers_around
from paramserver.worker.adapters.pytorch.embedding.modules import tables_in
from paramserver.worker.adapters.pytorch.embedding.table_names import naming_members
from paramserver.worker.adapters.pytorch.optimizer.gradients import conflicts
from paramserver.worker.adapters.pytorch.optimizer.gradients.collector import GradientCollector, Scaling
from paramserver.worker.adapters.pytorch.optimizer.gradients.mean_gradients import GRADIENTS, MeanGradients
from paramserver.worker.adapters.pytorch.optimizer.hyperparameters import to_torch
from paramserver.worker.adapters.pytorch.optimizer.options import Options
from paramserver.worker.adapters.pytorch.optimizer.settings import OptimizerSettings
from paramserver.worker.adapters.pytorch.optimizer.single_process import SingleProcess, reusable
from paramserver.worker.adapters.pytorch.optimizer.state import moments
from paramserver.worker.adapters.pytorch.optimizer.ungrouped import Ungrouped
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import named_groups
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.types.tensors import Tensors


class ServerUpdate(SingleProcess):
    """The default implementation of `DistributedOptimizer`."""

    gradients: GradientCollector

    def __init__(self, owner: torch.optim.Optimizer, optimizer: Any, source: Any, options: Options) -> None:
        """Open the model. `owner` is the `DistributedOptimizer` that the script calls."""
        source = reusable(source)
        needs_groups = options.model["max_grad_norm"] is not None or options.asynchronous or not _is_pairs(source)
        if isinstance(optimizer, OptimizerSpec) and (needs_groups or not options.store_frozen):
            groups, source = named_groups(source)
            optimizer = to_torch(optimizer, groups)
        settings: OptimizerSettings
        if isinstance(optimizer, OptimizerSpec):
            settings = Ungrouped(owner, optimizer, options.unused, options.timeout)
        else:
            settings = OptimizerSettings(owner, optimizer, options.unused)
        self._disagreement: FailedPrecondition | None = None
        self._rejected = ""
        """The last error with which `step()` has rejected this rank's gradient."""
        self._table_modules = tables_in(source) if isinstance(source, torch.nn.Module | list) else {}
        with naming_members(self._table_modules):
            super().__init__(settings, source, options, options.model)
        self._steps.before_stream, self._steps.step_without_gradient = self._begin_stream, self._step_without_gradient

    def _new_gradients(self, undo: contextlib.ExitStack) -> GradientCollector:
        options, steps = self.options, self._steps
        watch = options.overlap and not options.asynchronous and (steps.preparer.piecewise or self.settings.grouped)
        parts = steps, self._weights.parameters, self._tables, self.settings, self.transfer.out
        gradients: GradientCollector
        averaged = self.processes > 1 and not options.asynchronous
        self.deadlocks.counters[GRADIENTS] = lambda: steps.step
        if watch and options.model["local_update"]:
            hooks: dict[str, Any] = {"prepare": self._prepare_to_send, "timeout": self._timeout}
            # A rank that waits for the mean has not submitted the step yet, so it counts as half a step.
            hooks["waiting"] = lambda: self.deadlocks.waiting(self.model, GRADIENTS, steps.step + 0.5)
            gradients = MeanGradients(*parts, watch=True, averaged=averaged, **hooks)
        else:
            gradients = GradientCollector(*parts, watch=watch, averaged=averaged)
        undo.enter_context(self._tables.attach(self.model, self._read_rows, gradients.note))
        return gradients

    # --- a step

    def step(self, scaling: Scaling | None, timeout: float | None) -> bool:
        with naming_members(self._table_modules):
            return self._step(scaling, timeout)

    def use_positions(self) -> None:
        if isinstance(self.gradients, MeanGradients):
            cause = "stream() and step(position=) cannot send gradients during backward(), as local_update=True does"
            raise FailedPrecondition(cause, "pass overlap=False, or omit local_update")
        self._has_positions = True
        self.gradients.send_only_in_step()

    def step_at(self, position: Any, scaling: Scaling | None, timeout: float | None) -> bool:
        if position is not None and not self.gradients.waiting and self._repeats_other_step:
            cause = f"track() repeats step {self.model.step}, which had no position, so this batch would be lost"
            raise FailedPrecondition(cause, "call step() once without a batch or a position")
        self._steps.adapter_position = position
        try:
            with self._steps.naming_batch():
                return self.step(scaling, timeout)
        finally:
            self._steps.adapter_position = None

    @property
    def _repeats_other_step(self) -> bool:
        """Whether `track()` has gone back to a step that the servers have applied, and whose batch is unknown."""
        return self.gradients.replaying and self.model.pending_position is None

    def _begin_stream(self) -> None:
        self.use_positions()
        while self._repeats_other_step:
            self.begin_step()
            self._step_without_gradient()

    def _step_without_gradient(self) -> None:
        """Make the step of a stream's skipped or empty batch."""
        self.settings.owner.zero_grad()
        self.broadcast_parameters()  # The batch may have left NaN in the module's buffers.
        self.gradients.empty, self.gradients.scale_lost = True, False
        try:
            self.settings.owner.step()
        finally:
            self.gradients.empty = False

    def _step(self, scaling: Scaling | None, timeout: float | None) -> bool:
        gradients = self.gradients
        if self._disagreement is not None:
            raise self._disagreement
        if self.model.step < self._applied:
            return self._pass_over()
        version = self.model.step + 1
        try:
            future = self._steps.resume(timeout) if gradients.waiting else self._submit(scaling, timeout)
            if future is None:
                return False
            gradients.waiting = True
            with self.deadlocks.waiting(self.model, GRADIENTS, version):
                self._wait(future, version, timeout)
            # Copy the weights before marking the step as done. After an error or Ctrl-C, the next step() call then
            # repeats the copy.
            self.transfer.copy_step()
        except BaseException as error:
            if isinstance(error, NonFinite | NormTooLarge):
                self._rejected = f"step {version - 1} raised {type(error).__name__} on rank {self.model.rank}"
            if not gradients.waiting:
                gradients.discard()
                gradients.scale_lost |= scaling is not None and scaling.scale is not None
            raise
        gradients.done()
        self._stepped(identical=self._steps.identical)
        return True

    def _wait(self, future: Future[Tensors], version: int, timeout: float | None) -> None:
        try:
            self._tables.wait_and_read_ahead(self.model, version, future.result)
        except FailedPrecondition as error:
            if self.options.asynchronous or not conflicts.is_conflict(error):
                raise
            gradients = self.gradients
            if not conflicts.settle(self._steps, gradients.plan(), lambda: gradients.send_again(timeout), timeout):
                if causes := self.deadlocks.causes:
                    error.hint = "; ".join([error.hint, *causes])
                    error.args = (f"{error.cause}; {error.hint}",)
                self._disagreement = error
                raise

    def _submit(self, scaling: Scaling | None, timeout: float | None) -> Future[Tensors] | None:
        """Check the step and send it.

        Return None if a GradScaler overflow skips the step on this rank only. The rank then computes the step again.
        """
        self._steps.check()
        gradients, overflow = self.gradients, scaling is not None and scaling.overflow
        if gradients.scale_lost:
            raise FailedPrecondition("the GradScaler's last step failed", "call zero_grad() and compute the step again")
        self._check_wrappers()
        if self._tables.announced_by_hand and self.tracker is not None and self.tracker.state.loaders:
            raise FailedPrecondition(
                "prefetch() needs the next batch early, so a restart would skip a batch of the tracked loader",
                "replace prefetch() with paramserver.torch.prefetch_rows(loader, module)",
            )
        if overflow and not self.settings.grouped:
            gradients.discard()
            gradients.may_stream = False
            return None
        if not overflow:
            gradients.check_unchanged(unscaled=scaling is not None and scaling.scale is None)
        self.settings.check()
        gradients.uses.stepping(unscaled=scaling is not None and scaling.scale is None)
        buffers = self._weights.values(self._before_step())
        return gradients.send(scaling, buffers, timeout)

    def _phase_causes(self) -> list[str]:
        causes = []
        if self._rejected:
            causes.append(f"{self._rejected} only; pass non_finite=paramserver.NonFinite.SKIP or update_on='workers'")
        if line := self.gradients.uses.used_in:
            causes.append(
                f"{line} uses this rank's own .grad, so a check there can skip step() on only some ranks; pass "
                "update_on='workers' to DistributedOptimizer"
            )
        return causes + super()._phase_causes()

    def _check_wrappers(self) -> None:
        if not self.started and wrappers_around(self._weights.parameters.values()):
            if self._tables.specs:
                raise InvalidArgument("DistributedDataParallel does not support embedding tables", "remove the wrapper")
            # The module is wrapped in DDP, but each of its processes is a separate rank here. DDP overwrites the
            # gradients with their mean after the hooks have seen them. That change is allowed, so stop checking for
            # changes.
            self.gradients.stop_watching()

    def _prepare_to_send(self) -> None:
        """Run the first step's checks early, because its gradients are sent during `backward()`, before `_submit`."""
        if not self.started:
            self._check_wrappers()
            self._check_weights(may_restore=False)

    def _read_rows(self, keys: dict[str, Distinct]) -> dict[str, Flat]:
        try:
            rows = self.model.tables.lookup(keys, timeout=self._timeout)
        except Gone:
            if not self.gradients.replaying:
                raise
            # This step is being repeated after a restart, and the servers no longer have the rows that it used. Use
            # newer rows. This is safe because the step's result is discarded, and `rewind_to` has already warned that
            # the reported loss will differ.
            rows = self.model.tables.lookup(keys, min_version=self.model.step, timeout=self._timeout)
        except FailedPrecondition as error:
            if not conflicts.is_conflict(error):
                raise
            self.gradients.reconnect(self._timeout)
            return self._read_rows(keys)
        return rows

    # --- resuming

    def _import(self, step: int, state: Mapping[str, Any]) -> None:
        self._start_at(step, lambda checkpoint: moments.fill(checkpoint, state))

    def _load_previous(self) -> bool:
        kept = True
        try:
            # In asynchronous training, each block of the weights advances separately. There is no earlier version of
            # the complete model to pull, so keep the newest weights.
            if not self.options.asynchronous:
                self.model.pull(version=self.model.step - 1, out=self.transfer.out, timeout=self._timeout)
        except Gone:
            kept = False
            self.model.pull(out=self.transfer.out, timeout=self._timeout)
        self.transfer.copy_all()
        return kept

    def _seek(self, step: int) -> None:
        self._steps.seek(step)
        self._steps.restore_positions(self._timeout)

    def broadcast_parameters(self) -> None:
        if self.gradients.waiting:
            raise FailedPrecondition(f"step {self.model.step} is in flight", "call step() to finish it first")
        self.gradients.withdraw(self._timeout)
        if not self.gradients.replaying:
            self.model.pull(out=self.transfer.out, timeout=self._timeout)
        self.transfer.copy_all()


def _is_pairs(source: Any) -> bool:
    """Return whether `source` holds (name, parameter) pairs, as opposed to a module or a list of parameter groups."""
    groups = isinstance(source, list) and bool(source) and isinstance(source[0], dict)
    return not groups and not isinstance(source, torch.nn.Module)
