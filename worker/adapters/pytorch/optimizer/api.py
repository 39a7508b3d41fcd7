"""Defines `DistributedOptimizer`, which replaces DistributedDataParallel and the step of a `torch.optim` optimizer.

    optimizer = paramserver.torch.DistributedOptimizer(torch.optim.AdamW(net.parameters()), net, name="mine")

This module contains only the interface that scripts, schedulers and a GradScaler use. It delegates the work to one of
three participant classes:

- `ServerUpdate` (`server_update.py`) is the default.
- `MultiProcess` (`groups/multi_process.py`) is used if the rank is a DDP or FSDP2 process group.
- `WorkerUpdate` (`worker_update.py`) is used if the optimizer runs on the workers instead of the servers.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, Literal

import torch

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.common.process_group import ProcessGroup, is_distributed
from paramserver.worker.adapters.pytorch.optimizer import collectives
from paramserver.worker.adapters.pytorch.optimizer.gradients.collector import Scaling
from paramserver.worker.adapters.pytorch.optimizer.groups.multi_process import MultiProcess
from paramserver.worker.adapters.pytorch.optimizer.options import Options
from paramserver.worker.adapters.pytorch.optimizer.originals import Originals
from paramserver.worker.adapters.pytorch.optimizer.own_optimizers import OwnOptimizers, reason_for_workers
from paramserver.worker.adapters.pytorch.optimizer.participant import Participant
from paramserver.worker.adapters.pytorch.optimizer.server_update import ServerUpdate
from paramserver.worker.adapters.pytorch.optimizer.state.server_state import ServerState
from paramserver.worker.adapters.pytorch.optimizer.state_dicts import StateDicts
from paramserver.worker.adapters.pytorch.optimizer.sync_batchnorm import SyncBatchNorms
from paramserver.worker.adapters.pytorch.optimizer.worker_update import WorkerUpdate
from paramserver.worker.adapters.pytorch.resume.probe import Probe
from paramserver.worker.adapters.run_identity import RunIdentity
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model, StepTimes

__all__ = ["DistributedOptimizer"]

collectives.register()


class DistributedOptimizer(torch.optim.Optimizer):
    """A fault-tolerant replacement for DistributedDataParallel (DDP) and the optimizer that is used with it.

    The servers average the gradients of all ranks and run the optimizer. If you set `max_grad_norm`, they first clip
    the mean, as `clip_grad_norm_` does under DDP. An optimizer that the servers do not implement runs on the workers
    instead. The module's `Embedding` and `EmbeddingBag` tables are trained in the same step.

    Call `track` so that a restarted worker resumes exactly where it stopped. You can use this class as a context
    manager.
    """

    _step_supports_amp_scaling = True
    """This flag makes a GradScaler call `step` even after an overflow, so that all ranks can skip the step."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | OptimizerSpec,
        named_parameters: torch.nn.Module | Iterable[tuple[str, torch.nn.Parameter]] | Iterable[dict[str, Any]],
        *,
        name: str,
        servers: str | Sequence[str] | Client | None = None,
        rank: int | Literal["any"] | None = None,
        ranks: int | None = None,
        overlap: bool = True,
        unused: str | None = None,
        timeout: float | None = None,
        max_grad_norm: float | None = None,
        process_group: ProcessGroup | None = None,
        store_frozen: bool = True,
        local_update: bool = False,
        update_on: Literal["servers", "workers"] | None = None,
        exact_resume: bool = True,
        **options: Any,
    ) -> None:
        """Open or create the model, claim a rank, and set the module to the model's weights.

        A new model starts from the weights of rank 0.

        Args:
            optimizer: Any `torch.optim.Optimizer`, a list of optimizers with separate parameters, or a paramserver
                optimizer such as `paramserver.adam(1e-3)`.
            named_parameters: The module. If you pass `net.named_parameters()` instead, buffers are not stored.
                Parameters may be float32, bfloat16 or float16, on any device.
            name: The model's name on the servers.
            servers: The addresses, as for `paramserver.connect`, or a `paramserver.Client`, which `close` leaves open.
                None reads the environment that `paramserver launch` sets.
            rank: The rank of this process. In elastic training and ASP, "any" claims a free rank. None reads the
                environment.
            ranks: The number of ranks. None reads the environment, and means 1 if the variable is not set.
            overlap: If True, gradients are sent during `backward()` when that is safe, and the script must not change
                them before `step()`. If False, the script may change them. Unlike under DDP, such a change applies to
                this rank's gradient before the mean is taken, and logs a warning. With `mode=paramserver.asp()` or
                `ssp()`, changes are always allowed.
            unused: How to treat a parameter without a gradient. "skip" leaves it unchanged, as PyTorch does. "zeros"
                uses a zero gradient, and "error" raises an error. The default is "skip" for a model with parameter
                groups, and "error" for a model without them. A model created for a `torch.optim` optimizer always has
                parameter groups.
            timeout: The timeout of every call, in seconds. If you pass a client, the default is the client's timeout.
                Otherwise it is 600 for a model with parameter groups, and 30 for a model without them. With a default,
                a step waits up to an hour for a rank that holds its lease.
            max_grad_norm: The global norm to which the mean gradient is clipped. `grad_norm` then reports the norm.
            process_group: The processes that together form one rank. They must all make the same calls, and `rank` and
                `ranks` then count process groups. The default is the group of a DDP or FSDP2 module. For any other
                module, the default is this process alone.
            store_frozen: Whether a new model stores the parameters that are currently frozen. If True, they are
                transferred once, and again only when they change. If False, they stay on the workers, where they must
                be identical and never change. Checkpoints and subscribers then get only the other tensors.
            local_update: Whether to receive the mean gradient during `backward()` and repeat the servers' update on
                this worker, instead of downloading the weights afterwards. This is faster if the network is the
                bottleneck, and gives bit-identical weights. It keeps the optimizer state in this worker's host memory.
                Unless `overlap` is False, `backward()` waits for the other ranks and leaves the mean in `.grad`, as
                under DDP.
            update_on: Where the optimizer runs. By default SGD, Adam, AdamW, Adagrad and RMSprop run on the servers,
                and any other optimizer runs on the workers. On the workers, `backward()` waits for the other ranks as
                under DDP, and the script may change `.grad` and the weights. Each step then also uploads the weights
                and the optimizer state.
            exact_resume: If True, a restarted script raises FailedPrecondition before its first step if it is known
                to lack state, such as its loop's position or its schedule. If False, it continues with a warning.
            **options: These options of `Client.model`: mode, codec, weights_codec, log_codec, reduction, non_finite,
                block_bytes, initial_rows, change, reject_norm and clip_norm. `clip_norm` clips each rank's own
                gradient.

        Raises:
            InvalidArgument: The optimizer, an option or a tensor is not supported. The error names it.
            SpecMismatch: The model exists with different tensors, groups or ranks.
            FailedPrecondition: A frozen parameter that the model does not store has different values on this worker.
            RankTaken: Another running worker holds the rank.
            Unavailable: No server responds.
            DeadlineExceeded: The model did not get its initial weights in time.
        """
        chosen = Options(
            name=name,
            servers=servers,
            rank=rank,
            ranks=ranks,
            overlap=overlap,
            unused=unused,
            timeout=timeout,
            process_group=process_group,
            store_frozen=store_frozen,
            exact_resume=exact_resume,
            model=options | {"max_grad_norm": max_grad_norm, "local_update": local_update},
        )
        participant: Participant
        given: Any = optimizer
        if any(kind.__module__ == "torchrec.optim.keyed" for kind in type(given).__mro__):
            hint = "pass the torch.optim optimizer itself, created from the converted model's parameters()"
            raise InvalidArgument(f"TorchRec's {type(given).__name__} is not supported", hint)
        if (reason := reason_for_workers(given, update_on)) is not None:
            participant = WorkerUpdate(self, given, named_parameters, reason, chosen)
        # A subclass of `DistributedOptimizer` does not detect a DDP module. Each of its processes stays a separate
        # rank, as in earlier releases.
        elif process_group is not None or (type(self) is DistributedOptimizer and is_distributed(named_parameters)):
            if collectives.is_active():
                raise collectives.unsupported("a process group as one rank (DDP, FSDP2 or process_group=)")
            participant = MultiProcess(self, given, named_parameters, chosen)
        else:
            participant = ServerUpdate(self, given, named_parameters, chosen)
        settings = participant.settings
        defaults = settings.defaults()
        self._stock = settings.optimizer if settings.grouped else None
        members = settings.members or [torch.optim.Optimizer(settings.parameters(), defaults)]
        # The base class assigns empty groups and state, so give it a throwaway original.
        self._originals = Originals([torch.optim.Optimizer([{"params": []}], {})], None)
        super().__init__([{"params": []}], defaults)
        self._originals = Originals(members, None if reason is not None else ServerState(participant.read_state))
        self._state_dicts = StateDicts(participant, self._originals)
        self._participant = participant
        self._timeout = timeout
        self._probe = Probe.if_rehearsing(name)
        self._norms = SyncBatchNorms(named_parameters, self.param_groups, participant.processes)
        self._guard = None if self._stock is None else self._stock.register_step_pre_hook(_reject_step)
        try:
            self._state_dicts.attach()
            participant.join()
        except BaseException:
            self.close()
            raise

    # --- what training loops call

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The original optimizer's parameter groups."""
        return self._originals.groups()

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:
        self._originals.groups()[:] = groups
        self._originals.groups()

    @property
    def state(self) -> Any:
        """The original optimizer's state. If the servers run the optimizer, it is downloaded and must not change."""
        return self._originals.state

    @state.setter
    def state(self, state: Any) -> None:
        self._originals.state = state

    def __getattr__(self, name: str) -> Any:
        """Provide `train()` and `eval()` if an original optimizer has them, as schedule-free optimizers do."""
        members = self._originals.members if name in ("train", "eval") else ()
        if not (methods := [getattr(one, name) for one in members if hasattr(one, name)]):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return lambda *given, **named: [method(*given, **named) for method in methods][-1]

    @functools.cached_property
    def model(self) -> Model:
        """The model on the servers. `model.step` is the next step to compute, even after a restart."""
        return self._participant.model

    @property
    def grad_norm(self) -> float | None:
        """The norm of the last step's mean gradient before clipping, which `clip_grad_norm_` would return under DDP.

        It is NaN if the step was skipped. It is None before the first step, or if `max_grad_norm` is not set.
        """
        return self.model.grad_norm

    @property
    def step_times(self) -> StepTimes | None:
        """Where this rank's recent steps spent their time, as in `Model.step_times`.

        In a process group, it is None except in the first process.
        """
        model = self._participant.held_model
        return None if model is None else model.step_times

    @internals.uncompiled
    @torch.no_grad()
    def step(
        self,
        closure: Callable[[], Any] | None = None,
        *,
        timeout: float | None = None,
        position: Any = None,
        scalars: Mapping[str, Any] | None = None,
    ) -> Any:
        """Submit the gradients, wait until the servers have applied the step, and update the parameters in place.

        Args:
            closure: A function that computes the loss and the gradients, as in PyTorch. An optimizer on the workers
                may call it several times.
            timeout: The timeout in seconds. The default is the optimizer's timeout.
            position: Where this step's batch ends in your stream, as in `Model.push`. A restarted worker reads it from
                `model.position` and `model.pending_position`, after `track`. `model.stream` does this for you.
            scalars: Numbers or one-element tensors to monitor, such as `{"loss": loss}`, as in `Model.push_pull`. In a
                process group, only those of the first process count.

        Returns:
            The result of `closure`.

        Raises:
            FailedPrecondition: A gradient or a parameter was changed, or the ranks disagree. Nothing was applied.
            InvalidArgument: A hyperparameter or a gradient is invalid, or the tracked state cannot be stored.
            NonFinite: A gradient has NaN or infinity, and neither a GradScaler nor `non_finite=` skips the step.
            NormTooLarge: The gradient's norm exceeds `reject_norm`.
            DeadlineExceeded: The step is not complete yet. The error reports what it is waiting for. Call `step()`
                again to continue waiting.
        """
        participant, loss, scaling = self._participant, None, None
        if internals.in_distributed_checkpoint():
            # PyTorch steps with a learning rate of 0 to create missing state. That is not a step of the run.
            if isinstance(self._stock, OwnOptimizers):
                self._stock.step(skip=False)
            return None
        record_scalars = None if scalars is None else participant.check_scalars(scalars)
        if position is not None:
            participant.use_positions()
        # In a process group, `check_run` is a collective call, so every process must make it. `_ignores_position()` may
        # differ between processes, so it is evaluated inside the call.
        if not participant.started:
            participant.check_run(lambda run: run.check_unaware() if self._ignores_position() else None)
            self._check_outdated()
            participant.announce()
            participant.report_device()

        def evaluate() -> Any:
            nonlocal loss
            result = None
            if closure is not None and not participant.waiting:
                with torch.enable_grad():
                    result = closure()
            self._norms.check()
            self._originals.check(participant.model.step)
            if self._probe is not None:
                self._probe.reach(participant.model.step + 1, before_update=True)
            loss = result if loss is None else loss
            return result

        timeout = self._timeout if timeout is None else timeout
        repeated = participant.gradients.replaying
        try:
            if hasattr(self, "found_inf"):
                scaling = Scaling(getattr(self, "grad_scale", None), bool(self.found_inf))
            if closure is not None and isinstance(participant, WorkerUpdate):
                participant.step_with(evaluate, scaling, timeout)
            else:
                evaluate()
                if not participant.step_at(position, scaling, timeout):
                    return loss
            if record_scalars is not None and not repeated:
                record_scalars()
            self._after_step(repeated=repeated)
        except BaseException:
            # A GradScaler removes these attributes only if `step` returns normally.
            for attribute in ("grad_scale", "found_inf"):
                self.__dict__.pop(attribute, None)
            raise
        return loss

    def _check_outdated(self) -> None:
        tracker = self._participant.tracker
        if self._participant.outdated and "model" not in vars(self) and not (tracker and tracker.state.loaders):
            raise FailedPrecondition(
                f"the loaded checkpoint is older than model {self._participant.model.name!r}, but the loop does not "
                "read the servers' step, so it would train the steps after the checkpoint twice",
                "call track(), and loop over optimizer.model.steps() or optimizer.epochs()",
            )

    def _ignores_position(self) -> bool:
        """Return whether the script ignores the run's progress: it has not called `track` or read `model`."""
        if self._participant.tracker is not None or "model" in vars(self):
            return False
        # A scheduler adds "initial_lr" to the groups. Return False for a script with a scheduler, because a separate
        # check rejects such a script if it resumes without `track`.
        return self._stock is None or "initial_lr" not in self.param_groups[0]

    def _after_step(self, *, repeated: bool) -> None:
        if self._stock is not None:
            internals.mark_stepped(self._stock)
        if (tracker := self._participant.tracker) is not None:
            for scaler in tracker.scalers() if self.model.skipped and hasattr(self, "found_inf") else ():
                # As under DDP, an overflow on any rank lowers the scale on all ranks.
                internals.report_overflow(scaler, self)
            tracker.after_step()
        if self._probe is not None and not repeated:  # A repeated step only restores the tracked objects.
            step, tracked = self._participant.model.step, {} if tracker is None else tracker.state.objects
            objects = {"the optimizer": self, **{name: one.target for name, one in tracked.items()}}
            epoch, stored = 0 if tracker is None else tracker.epoch, step - 1  # The last upload may be in flight.
            self._probe.record(step, stored, epoch, objects, self._participant.tensors())
            self._probe.reach(step)

    @internals.uncompiled
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients as in PyTorch, including any that this step has already sent. Raises nothing."""
        super().zero_grad(set_to_none)
        self._participant.gradients.discard()

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without sending them, like DDP's `no_sync()`. Raises nothing.

        Using it is optional, but it lets the last backward pass of a step overlap with the transfer.
        """
        with self._participant.no_sync():
            yield

    # --- resuming

    def track(self, **objects: Any) -> None:
        """Store this rank's state with every step, and restore it now if the run is being resumed.

        Call this once, after you create the objects and before the loop. The state consists of the objects, the
        hyperparameters, the global random number generators and the buffers. It is limited to 1 MiB per step. Objects
        that are equal on all ranks, such as an average of the weights, may be larger.

        After a restart, `model.step` may move back by one. That step is computed again, but it is not applied twice.
        If a restart cannot repeat the loop's iterations exactly, a warning names the line and the reason.

        The state of this thread's other open optimizers is stored too. To add objects for one of them, call its own
        `track`.

        Args:
            **objects: Random number generators, or objects with `state_dict` and `load_state_dict`, such as a
                scheduler, a GradScaler or a `StatefulDataLoader`. A dict, a list or a SimpleNamespace of plain values
                is restored in place. None is ignored. All ranks must use the same names.

        Raises:
            InvalidArgument: An object has no state, or its state is too large or not plain data.
            FailedPrecondition: The call is late or repeated, the names differ from the stored names, or a server is too
                old.
        """
        self._participant.track(objects)

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the epoch numbers like `range(count)`, but start a resumed run at the epoch in which it stopped.

        Raises:
            FailedPrecondition: No data loader was passed to `track`.
        """
        if (tracker := self._participant.tracker) is None:
            raise FailedPrecondition("epochs() cannot resume without track()", "call track(loader=...) first")
        if tracker.epoch >= count:
            self._participant.check_run(RunIdentity.check_finished)
        if self._participant.fresh and (step := self._participant.model.step):
            message = "the checkpoint is at step %d, but epochs() counts from 0; skip finished epochs with `continue`"
            logging.getLogger("paramserver").warning(message, step)
        return tracker.epochs(count)

    def enumerate(self, loader: Any) -> Iterator[tuple[int, Any]]:
        """Yield (index, batch) like `enumerate(loader)`, but continue the index in a resumed epoch.

        Raises:
            FailedPrecondition: The loader was not passed to `track`.
        """
        if (tracker := self._participant.tracker) is None:
            raise FailedPrecondition("enumerate() cannot resume without track()", "call track(loader=...) first")
        return tracker.enumerate(loader)

    def begin_step(self) -> None:
        """Mark the point at which a restarted worker resumes. Call this before you fetch the step's first batch.

        `model.steps` and a tracked `StatefulDataLoader` do this automatically. Raises the same errors as `track`.
        """
        self._participant.begin_step()
        collectives.report(self.model, "step")

    def flush(self) -> None:
        """Wait until the servers have the weights that the last step produced. Every rank must call this.

        An optimizer that runs on the workers has to upload its weights. Without this call, it does so when the next
        step begins, or in `close`.

        Raises:
            FailedPrecondition: The ranks have different weights or state. The error names the tensor.
            DeadlineExceeded: Another rank did not make the call.
        """
        self._participant.flush()

    def state_dict(self) -> dict[str, Any]:
        """Return PyTorch's state dict, which plain PyTorch can resume from, with the model's name and step.

        If the optimizer runs on the servers, this downloads its state. One rank may call it alone.

        Raises:
            DeadlineExceeded: The state did not arrive in time.
        """
        if len(self._originals.members) > 1 and internals.in_distributed_checkpoint():
            raise FailedPrecondition("this DistributedOptimizer wraps a list", "pass that list to get_state_dict()")
        internals.run_hooks(self, "state_dict_pre")
        return internals.run_hooks(self, "state_dict_post", self._state_dicts.save())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state dict of this class or of the original optimizer. Every rank must call this.

        A model that has made no step continues from the state dict, at the step under its key "step". In a restarted
        script, an earlier checkpoint of the same run is ignored, because the servers have a later state.

        Raises:
            FailedPrecondition: The state dict is newer than the model, belongs to another run, or would change the
                servers' moments during training.
            InvalidArgument: The state does not fit the model.
        """
        self._state_dicts.load(internals.run_hooks(self, "load_state_dict_pre", dict(state_dict)))
        internals.run_hooks(self, "load_state_dict_post")

    def broadcast_parameters(self) -> None:
        """Set the module to the model's current weights, as the constructor does. This undoes any local change.

        Raises:
            FailedPrecondition: A step is in flight.
            DeadlineExceeded: The weights did not arrive in time.
        """
        self._participant.broadcast_parameters()

    def broadcast_buffers(self, module: torch.nn.Module) -> None:
        """Copy rank 0's persistent buffers to all ranks. Every rank must call this.

        The first call for a model stores rank 0's values in the model NAME.buffers. Later calls, even after a restart,
        copy those same values. The buffers are not synchronized between calls.

        Raises:
            InvalidArgument: float32 cannot represent a buffer exactly.
            SpecMismatch: The stored buffers have different names or shapes.
            DeadlineExceeded: The values did not arrive in time.
        """
        self._participant.broadcast_buffers(module)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Raise FailedPrecondition, because the parameter groups are fixed when the model is created."""
        if hasattr(self, "_participant"):
            raise FailedPrecondition(
                "a second parameter group cannot be added" if self._stock is None else "parameter groups are fixed",
                "create an optimizer of torch.optim with all groups first; a frozen parameter may be unfrozen later",
            )
        super().add_param_group(param_group)

    def __getstate__(self) -> dict[str, Any]:
        """Raise TypeError to prevent pickling and copying, because two objects cannot hold the same rank."""
        raise TypeError(
            "a DistributedOptimizer cannot be copied or pickled, because it holds a rank and a connection; "
            "save its state_dict(), or save the complete model with optimizer.model.save(path)"
        )

    def close(self) -> None:
        """Remove the hooks, release the rank, and close the client unless it was passed to the constructor.

        Raises:
            FailedPrecondition: The call is made in a callback of the client.
        """
        self._participant.leave()
        self._state_dicts.close()
        if self._guard is not None:
            self._guard.remove()
        self._participant.close()

    def __enter__(self) -> DistributedOptimizer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _reject_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    raise FailedPrecondition(
        f"step() was called on the original {type(optimizer).__name__} optimizer, which would train only this worker",
        "call step() on the DistributedOptimizer that wraps it: optimizer = DistributedOptimizer(optimizer, ...)",
    )
