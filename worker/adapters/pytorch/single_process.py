"""Runs `DistributedOptimizer` for a rank that is a single process.

`SingleProcess` opens the model and coordinates each step. It checks the step, has `GradientCollector` send the
gradients, and has `WeightTransfer` copy the new weights into the module.

The servers apply nothing until `step` has checked the gradients and the parameters. The checks reject any change that
would make the result differ from the result of PyTorch's own optimizer.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from paramserver.model.spec import ModelSpec
from paramserver.numerics.optimizers import OptimizerSpec, sgd
from paramserver.numerics.tables.keys import Distinct
from paramserver.numerics.types import Flat
from paramserver.worker.adapters.pytorch import run_facts
from paramserver.worker.adapters.pytorch.connection import OptimizerClient
from paramserver.worker.adapters.pytorch.gradients.collector import GradientCollector, Scaling
from paramserver.worker.adapters.pytorch.gradients.mean_gradients import MeanGradients
from paramserver.worker.adapters.pytorch.hyperparameters import to_torch
from paramserver.worker.adapters.pytorch.participant import Participant
from paramserver.worker.adapters.pytorch.process_group import wrappers_around
from paramserver.worker.adapters.pytorch.settings import OptimizerSettings
from paramserver.worker.adapters.pytorch.state.large_objects import SharingTracker
from paramserver.worker.adapters.pytorch.state.shared_state import SharedState
from paramserver.worker.adapters.pytorch.state.tracking import Tracker
from paramserver.worker.adapters.pytorch.tables import ModuleTables
from paramserver.worker.adapters.pytorch.ungrouped import Ungrouped
from paramserver.worker.adapters.pytorch.weights import frozen, loading
from paramserver.worker.adapters.pytorch.weights.module_weights import ModuleWeights, named_groups
from paramserver.worker.adapters.pytorch.weights.transfer import WeightTransfer
from paramserver.worker.api.model import Model, steps_of
from paramserver.worker.api.run_identity import RunIdentity
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.environment import rank_from_environment
from paramserver.worker.errors import FailedPrecondition, Gone, InvalidArgument, ParameterServerError
from paramserver.worker.types.spec import Asynchronous
from paramserver.worker.types.tensors import Tensors

log = logging.getLogger("paramserver")


class SingleProcess(Participant):
    """The implementation of `DistributedOptimizer` for a rank that has only one process."""

    SETTINGS = OptimizerSettings
    gradients: GradientCollector

    def __init__(
        self,
        owner: torch.optim.Optimizer,
        optimizer: torch.optim.Optimizer | OptimizerSpec,
        named_parameters: Any,
        *,
        servers: Any,
        overlap: bool,
        unused: str | None = None,
        timeout: float | None = None,
        store_frozen: bool = True,
        **options: Any,
    ) -> None:
        """Open the model and set the module to its weights.

        `owner` is the `DistributedOptimizer` that the script calls. That class documents the other arguments.
        """
        super().__init__()
        source: Any = named_parameters if isinstance(named_parameters, torch.nn.Module) else _listed(named_parameters)
        self._asynchronous = isinstance(options.get("mode"), Asynchronous)
        needs_groups = options["max_grad_norm"] is not None or self._asynchronous or not _is_pairs(source)
        if isinstance(optimizer, OptimizerSpec) and (needs_groups or not store_frozen):
            groups, source = named_groups(source)
            optimizer = to_torch(optimizer, groups)
        if isinstance(optimizer, OptimizerSpec):
            self.settings = Ungrouped(owner, optimizer, unused, timeout)
        else:
            self.settings = self.SETTINGS(owner, optimizer, unused)
        settings = self.settings
        self._owner, self._timeout = owner, timeout
        self.restored = False
        """Whether the script has restored its own state without `track`."""
        self._warned = False
        self._applied = 0
        """The steps below this number were applied before a restart. This rank repeats them without pushing."""
        with contextlib.ExitStack() as undo:
            self._tables = ModuleTables(source, optimizer, settings.hyperparameters)
            placeholders = list(self._tables.parameters.values())
            self._weights = ModuleWeights(
                source, settings.optimizer.param_groups if settings.grouped else None, placeholders
            )
            undo.callback(self._weights.close)
            connection = OptimizerClient(servers, timeout, settings.TIMEOUT_S)
            undo.callback(connection.close)
            self.client = connection.client
            if settings.grouped:
                names = self._weights.frozen()
                self._weights.keep_local(frozen.local_names(self.client, options["name"], names, store_frozen, timeout))
            initial = run_facts.weights_digest(self._weights.parameters.values())
            self.model = self._open_model(**options)
            undo.callback(self.model.close)
            self._steps = steps = steps_of(self.model)
            self.shared = SharedState(self.client, self.model, timeout)
            undo.callback(self.shared.close)
            self.transfer = WeightTransfer(self.model, self._weights, options, timeout)
            self._opened_at = self.model.step
            current = initial == run_facts.weights_digest(self._weights.parameters.values())
            facts = run_facts.hyperparameters(settings.optimizer.param_groups if settings.grouped else ())
            self._run = RunIdentity(self.client, self.model, facts, initial, lambda: current, timeout)
            watch = overlap and not self._asynchronous and (steps.preparer.piecewise or settings.grouped)
            parts = steps, self._weights.parameters, self._tables, settings, self.transfer.out
            if watch and options.get("local_update"):
                self.gradients = MeanGradients(*parts, watch=True, prepare=self._prepare_to_send, timeout=timeout)
            else:
                self.gradients = GradientCollector(*parts, watch=watch)
            undo.enter_context(self._tables.attach(self._read_rows, self.gradients.note))
            self._closing = undo.pop_all()
        steps.between_steps = self.begin_step

    def _open_model(self, name: str, rank: Any, ranks: int | None, **options: Any) -> Model:
        rank, ranks = rank_from_environment(rank, ranks)
        tensors, rows = self._weights.specs(), options.pop("initial_rows", None)
        marks = {one: frozen.mark(one, tensor) for one, tensor in self._weights.local.items()}
        if "tables" in options:
            raise InvalidArgument("tables= is not an option", "put a paramserver.torch.Embedding into the module")

        def open_with(found: ModelSpec | None = None, **optimizers: Any) -> Model:
            return self.client.model(
                name,
                frozen.tensors_for(tensors, marks, found),
                ranks=ranks,
                rank=rank,
                initial=self._weights.values if rank in (0, "any") else None,
                timeout=self._timeout,
                **self._tables.creation(rows, sends=rank in (0, "any") or not tensors, found=found),
                **optimizers,
                **options,
            )

        return self.settings.open_model(self.client, open_with, self._weights)

    def close(self) -> None:
        self.gradients.close()
        if self.tracker is not None:
            self.tracker.close()
            # Ignore a failure to store the last state that `track()` captured. Without that state, a restart merely
            # repeats the last step.
            with contextlib.suppress(ParameterServerError):
                self.tracker.wait()
        self._closing.close()

    # --- a step

    @property
    def waiting(self) -> bool:
        return self.gradients.waiting

    def step(self, scaling: Scaling | None, timeout: float | None) -> bool:
        gradients = self.gradients
        if self.model.step < self._applied:
            return self._pass_over()
        try:
            future = self._steps.resume(timeout) if gradients.waiting else self._submit(scaling, timeout)
            if future is None:
                return False
            gradients.waiting = True
            future.result()
            # Copy the weights before marking the step as done. After an error or Ctrl-C, the next step() call then
            # repeats the copy.
            self.transfer.copy_step()
        except BaseException:
            if not gradients.waiting:
                gradients.discard()
                gradients.scale_lost |= scaling is not None and scaling.scale is not None
            raise
        gradients.done()
        self._warn_if_identical(self._steps.identical)
        self.started = True
        self._run.stepped()
        return True

    def _submit(self, scaling: Scaling | None, timeout: float | None) -> Future[Tensors] | None:
        """Check the step and send it.

        Return None if a GradScaler overflow skips the step on this rank only. The rank then computes the step again.
        """
        self._steps.check()
        gradients, overflow = self.gradients, scaling is not None and scaling.overflow
        if gradients.scale_lost:
            raise FailedPrecondition("the GradScaler's last step failed", "call zero_grad() and compute the step again")
        self._check_wrappers()
        if overflow and not self.settings.grouped:
            gradients.discard()
            gradients.may_stream = False
            return None
        if not overflow:
            gradients.check_unchanged(unscaled=scaling is not None and scaling.scale is None)
        self.settings.check()
        buffers = self._weights.values(self._check_weights(may_restore=False))
        if not self.started:
            self._check_resumed()
        if self.tracker is not None:
            self.tracker.before_step()
        return gradients.send(scaling, buffers, timeout)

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

    def _warn_if_identical(self, identical: bool) -> None:
        model = self.model
        if identical and not self._warned:
            self._warned = True
            log.warning(
                "all ranks of model %r sent identical gradients in step %d, so they probably use the same batches; "
                "give each rank its own data with a DistributedSampler, paramserver.transformers.Trainer or "
                "paramserver.lightning.ParamServerStrategy",
                model.name,
                model.step - 1,
            )

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        before, self.gradients.local = self.gradients.local, True
        try:
            yield
        finally:
            self.gradients.local = before

    def _read_rows(self, table: str, keys: Distinct) -> Flat:
        rows: Flat
        try:
            rows = self.model.tables[table].lookup(keys, timeout=self._timeout)
        except Gone:
            if not self.gradients.replaying:
                raise
            # This step is being repeated after a restart, and the servers no longer have the rows that it used. Use
            # newer rows. This is safe because the step's result is discarded, and `rewind_to` has already warned that
            # the reported loss will differ.
            rows = self.model.tables[table].lookup(keys, min_version=self.model.step, timeout=self._timeout)
        return rows

    # --- resuming

    def check_run(self, check: Callable[[RunIdentity], None]) -> None:
        check(self._run)

    def _new_tracker(self, objects: dict[str, Any]) -> Tracker:
        beginning = self._check_before_first_step
        groups = self.settings.param_groups
        return SharingTracker(self.shared, self.model, self._weights, groups, objects, self._timeout, beginning)

    def rewind(self) -> None:
        self.rewind_to(self.model.step - 1)
        # `rewind_to` may have set `_applied`, which keeps the repeated step from being pushed. Clear it, because
        # pushing is safe here. This rank has not submitted a later step, so the servers still have the repeated step's
        # result.
        self._applied = 0

    def rewind_to(self, step: int) -> None:
        model = self.model
        kept = step == model.step - 1
        try:
            # In asynchronous training, each block of the weights advances separately. There is no earlier version of
            # the complete model to pull, so keep the newest weights.
            if kept and not self._asynchronous:
                model.pull(version=step, out=self.transfer.out, timeout=self._timeout)
        except Gone:
            kept = False
        if not kept:
            message = "%r repeats step %d to restore the tracked state; its loss differs because its weights are gone"
            log.warning(message, model.name, step)
            self._applied = model.step
        self.transfer.copy_all()
        self._steps.seek(step)
        self.gradients.replaying = True

    def _pass_over(self) -> bool:
        """Finish a repeated step without pushing it, because the servers may no longer have its result."""
        if self.tracker is not None:
            self.tracker.before_step()
        self.gradients.discard()
        self._steps.seek(self.model.step + 1)
        if self.model.step == self._applied:
            self.gradients.replaying = False
            self.broadcast_parameters()  # Undo the changes that the repeated forward passes made to the buffers.
        return True

    def accept_checkpoint(self, step: int) -> None:
        if step not in (self.model.step, self.model.step + self.gradients.replaying):
            raise FailedPrecondition(
                f"the checkpoint of step {step} is {'older' if step < self.model.step else 'newer'} than model "
                f"{self.model.name!r}, which is at step {self.model.step} on the servers",
                "resume from the servers with track(), or restore them from a file with `paramserver model load`",
            )
        self.restored = True

    def _check_resumed(self) -> None:
        """Raise an error or log a warning if the script resumes a run without having restored its own state."""
        model = self.model
        if self.tracker is not None or not self._opened_at or self.restored:
            return
        resumes = f"model {model.name!r} resumes at step {model.step} without track()"
        hint = "call optimizer.track(scheduler=scheduler, ...) before the loop"
        if self.settings.grouped and "initial_lr" in self.settings.param_groups[0]:
            raise FailedPrecondition(f"{resumes}, so its learning rate schedule would start again", hint)
        if self.settings.grouped or hasattr(self._owner.step, "_wrapped_by_lr_sched"):
            log.warning("%s: the script must restore its schedule, data and random state itself; or %s", resumes, hint)

    # --- weights that were changed outside a step

    def take_loaded_weights(self) -> None:
        self._check_weights(may_restore=True)

    def _check_weights(self, *, may_restore: bool) -> list[str]:
        """Handle tensors that the script changed outside `step()`, and return the names of the changed buffers.

        Parameters that were changed before the model's first step become its initial weights. A restarted script may
        load those initial weights again. If it has done so and `may_restore` is True, the module is reset to the
        servers' weights.

        Raises:
            FailedPrecondition: A parameter was changed in any other way, and the step would overwrite the change.
        """
        model, weights = self.model, self._weights
        parameters, buffers = weights.changed()
        if not parameters:
            return buffers
        # Before the first step, the changed parameters are installed by replacing the model on the servers. Never
        # replace a model with tables, because their rows would be lost. Never replace an asynchronous model, because
        # the steps of other ranks would be lost.
        if not (self.started or self._opened_at or self._tables.specs or self._asynchronous):
            if self.tracker is not None:
                self.tracker.wait()
            loading.make_initial(self.client, model, weights, self._timeout)
            weights.changes.accept(parameters)
            self.transfer.plan()
            if self.tracker is not None:
                self.tracker.store_again()
            return buffers
        if may_restore and loading.were_loaded_before(model, weights, parameters, self._timeout):
            self.transfer.copy_all()
            return []
        raise loading.changed_error(parameters, model.step)

    def broadcast_parameters(self) -> None:
        if self.gradients.waiting:
            raise FailedPrecondition(f"step {self.model.step} is in flight", "call step() to finish it first")
        self.gradients.withdraw(self._timeout)
        if not self.gradients.replaying:
            self.model.pull(out=self.transfer.out, timeout=self._timeout)
        self.transfer.copy_all()

    @torch.no_grad()
    def broadcast_buffers(self, module: torch.nn.Module) -> None:
        parameters = {one for one, _ in module.named_parameters(remove_duplicate=False)}
        state = module.state_dict(keep_vars=True)
        buffers = {one: value for one, value in state.items() if one not in parameters and torch.is_tensor(value)}
        if not buffers:
            return
        values = {one: buffer.detach().cpu().float() for one, buffer in buffers.items()}
        for one, value in values.items():
            if not torch.equal(value.to(buffers[one].dtype).nan_to_num(), buffers[one].cpu().nan_to_num()):
                raise InvalidArgument(
                    f"buffer {one!r}: expected values that float32 can represent, received {buffers[one].dtype}"
                )
        with self.client.model(
            f"{self.model.name}.buffers",
            {one: tuple(value.shape) for one, value in values.items()},
            optimizer=sgd(1.0),
            initial={one: value.numpy() for one, value in values.items()} if self.model.rank == 0 else None,
            timeout=self._timeout,
        ) as kept:
            for one, array in kept.pull(timeout=self._timeout).items():
                buffers[one].copy_(torch.from_numpy(array))


def _listed(named_parameters: Any) -> Any:
    return list(named_parameters) if isinstance(named_parameters, Iterable) else named_parameters


def _is_pairs(source: Any) -> bool:
    """Return whether `source` holds (name, parameter) pairs, as opposed to a module or a list of parameter groups."""
    groups = isinstance(source, list) and bool(source) and isinstance(source[0], dict)
    return not groups and not isinstance(source, torch.nn.Module)
