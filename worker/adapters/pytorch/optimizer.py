"""For PyTorch: `DistributedOptimizer` replaces DistributedDataParallel and the step of a `torch.optim` optimizer.

    optimizer = paramserver.torch.DistributedOptimizer(torch.optim.AdamW(net.parameters()), net, name="mine")

This module is the interface that PyTorch, schedulers and a GradScaler see. `pytorch/single_process.py` and
`pytorch/multi_process.py` do the work.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import TracebackType
from typing import Any, Literal

import torch

from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.worker.adapters.pytorch import collectives
from paramserver.worker.adapters.pytorch.gradients.collector import Scaling
from paramserver.worker.adapters.pytorch.groups.multi_process import MultiProcess
from paramserver.worker.adapters.pytorch.hyperparameters import check_no_state
from paramserver.worker.adapters.pytorch.own_optimizers import OwnOptimizers, reason_for_workers
from paramserver.worker.adapters.pytorch.participant import Participant
from paramserver.worker.adapters.pytorch.process_group import ProcessGroup, is_distributed
from paramserver.worker.adapters.pytorch.single_process import SingleProcess
from paramserver.worker.adapters.pytorch.sync_batchnorm import SyncBatchNorms
from paramserver.worker.adapters.pytorch.worker_update import WorkerUpdate
from paramserver.worker.api.client import Client
from paramserver.worker.api.model import Model
from paramserver.worker.api.run_identity import RunIdentity
from paramserver.worker.errors import FailedPrecondition

__all__ = ["DistributedOptimizer"]

collectives.register()


class DistributedOptimizer(torch.optim.Optimizer):
    """A fault-tolerant replacement for DistributedDataParallel (DDP) and the optimizer that is used with it.

    The servers average the gradients of all ranks, clip the mean as `clip_grad_norm_` does under DDP if `max_grad_norm`
    is set, and run the optimizer. An optimizer that they lack runs on the workers. `track` makes a restarted worker
    resume the whole script. It also trains the module's `Embedding` and `EmbeddingBag` tables. This is a context
    manager.
    """

    _step_supports_amp_scaling = True
    """A GradScaler then calls `step` even after an overflow, so that this rank can skip the step for all ranks."""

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
        **options: Any,
    ) -> None:
        """Open or create the model, take a rank, and set the module to the model's weights: at first those of rank 0.

        Args:
            optimizer: any `torch.optim.Optimizer`, a list of them with different parameters, or one of
                paramserver's, such as `paramserver.adam(1e-3)`.
            named_parameters: the module. With `net.named_parameters()` in its place, buffers
                are not stored. Parameters may be float32, bfloat16 or float16, on any device.
            name: the model's name on the servers.
            servers: as for `paramserver.connect`, or a `paramserver.Client`, which stays open when this is closed.
                None reads the environment that `paramserver launch` sets.
            rank: the rank of this process; "any" takes a free one in elastic training and ASP. None reads the
                environment.
            ranks: the number of ranks. None reads the environment, and is 1 without one.
            overlap: send gradients during `backward()` when that is safe, and reject changes to them before `step()`.
                False allows changes, which apply to this rank's gradient before the mean is taken, unlike under DDP.
                With `mode=paramserver.asp()` or `ssp()` it has no effect, and changes are allowed.
            unused: what a parameter without a gradient does. "skip" leaves it unchanged as PyTorch does, and is the
                default for a model with parameter groups. "error" is the default otherwise. "zeros" uses zeros.
            timeout: seconds, for every call. None uses that of a client that is passed; otherwise it is 600 for a
                model with parameter groups, and 30 for another.
            max_grad_norm: clip the mean gradient to this global norm. `grad_norm` then reports the norm.
            process_group: the processes that together are one rank, all of which make the same calls. `rank` and
                `ranks` then count groups. None uses the group of a DDP or FSDP2 module, and otherwise one process.
            store_frozen: whether a new model stores the parameters that are frozen now. They are then transferred once,
                and again only when they change. With False they stay on the workers, which must all have the same
                values and never change them, and checkpoints and subscribers get only the other tensors.
            local_update: receive the mean gradient during `backward()`, and repeat the servers' update on this worker
                instead of downloading the weights afterwards. It is faster where the network is the limit, gives
                bit-identical weights, and keeps the optimizer state in this worker's host memory. As under DDP,
                `backward()` waits for the other ranks, and `.grad` then holds the mean, unless `overlap` is False.
            update_on: where the optimizer runs. None chooses the servers for SGD, Adam, AdamW, Adagrad and RMSprop, and
                the workers for any other. On the workers, `backward()` waits for the other ranks as under DDP, and the
                script may change `.grad` and the weights. Each step then also uploads the weights and optimizer state.
            **options: those of `Client.model`: mode, codec, weights_codec, log_codec, reduction, non_finite,
                block_bytes, initial_rows, reject_norm, and clip_norm, which clips each rank's own gradient.

        Raises:
            InvalidArgument: the optimizer, an option or a tensor is not supported. The error names it.
            SpecMismatch: the model exists with other tensors, groups or ranks.
            FailedPrecondition: a frozen parameter that the model does not store has other values on this worker.
            RankTaken: another running worker holds the rank.
            Unavailable: no server responds.
            DeadlineExceeded: the model did not get its initial weights in time.
        """
        options |= {"name": name, "servers": servers, "rank": rank, "ranks": ranks, "overlap": overlap}
        options |= {"unused": unused, "timeout": timeout, "max_grad_norm": max_grad_norm, "store_frozen": store_frozen}
        options["local_update"] = local_update
        participant: Participant
        given: Any = optimizer
        if (reason := reason_for_workers(given, update_on)) is not None:
            participant = WorkerUpdate(self, given, named_parameters, reason, process_group=process_group, **options)
        # The released versions treat each process as a rank if a subclass is given a DDP module.
        elif process_group is not None or (type(self) is DistributedOptimizer and is_distributed(named_parameters)):
            if collectives.is_active():
                raise collectives.unsupported("a process group as one rank (DDP, FSDP2 or process_group=)")
            participant = MultiProcess(self, given, named_parameters, process_group=process_group, **options)
        else:
            participant = SingleProcess(self, given, named_parameters, **options)
        settings = participant.settings
        super().__init__(settings.parameters(), settings.defaults())
        self._stock = settings.optimizer if settings.grouped else None
        if self._stock is not None:
            self.param_groups = self._stock.param_groups  # shared, so a scheduler may be attached to either optimizer
        if isinstance(self._stock, OwnOptimizers):
            self.state = self._stock.state
        self._participant = participant
        self._timeout = timeout
        self._norms = SyncBatchNorms(named_parameters, self.param_groups, participant.processes)
        self._guard = None if self._stock is None else self._stock.register_step_pre_hook(_reject_step)
        try:
            participant.join(elastic=getattr(options.get("mode"), "elastic", False))
        except BaseException:
            self.close()
            raise

    # --- what training loops call

    @functools.cached_property
    def model(self) -> Model:
        """The model on the servers. `model.step` is the next step to compute, also after a restart."""
        return self._participant.model

    @property
    def grad_norm(self) -> float | None:
        """The norm of the last step's mean gradient before clipping, which `clip_grad_norm_` returns under DDP. It is
        NaN if the step was skipped, and None without `max_grad_norm` or before the first step."""
        return self.model.grad_norm

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None, *, timeout: float | None = None) -> Any:
        """Submit the gradients, wait until the step of all ranks is applied, and update the parameters in place.

        Args:
            closure: computes the loss and the gradients, as in PyTorch.
            timeout: seconds; None uses the optimizer's. After DeadlineExceeded, `step()` again continues the step.

        Returns:
            What `closure` returned.

        Raises:
            FailedPrecondition: a gradient or a parameter was changed, or the ranks disagree. Nothing was applied.
            InvalidArgument: a hyperparameter or a gradient is not valid, or the tracked state cannot be stored.
            NonFinite: a gradient has NaN or infinity, and neither a GradScaler nor `non_finite=` skips the step.
            NormTooLarge: the gradient exceeds `reject_norm`.
            DeadlineExceeded: the step is not complete yet. The error says what it waits for.
        """
        participant, loss, scaling = self._participant, None, None
        if not participant.started:  # in every process of a group, although only some may have read `model`
            participant.check_run(lambda run: run.check_unaware() if self._ignores_position() else None)
        try:
            if closure is not None and not participant.waiting:
                with torch.enable_grad():
                    loss = closure()
            self._norms.check()
            if hasattr(self, "found_inf"):
                scaling = Scaling(getattr(self, "grad_scale", None), bool(self.found_inf))
            if participant.step(scaling, self._timeout if timeout is None else timeout):
                self._after_step()
        except BaseException:
            for attribute in ("grad_scale", "found_inf"):  # a GradScaler removes these only after a step that returns
                self.__dict__.pop(attribute, None)
            raise
        return loss

    def _ignores_position(self) -> bool:
        """Whether the script begins to train without `track`, and without having looked at `model`."""
        if self._participant.tracker is not None or "model" in vars(self):
            return False
        return self._stock is None or "initial_lr" not in self.param_groups[0]  # resuming a schedule is rejected anyway

    def _after_step(self) -> None:
        if self._stock is not None:
            self._stock._opt_called = True  # or a scheduler that is attached to it warns that it made no step
        if (tracker := self._participant.tracker) is not None:
            for scaler in tracker.scalers() if self.model.skipped and hasattr(self, "found_inf") else ():
                for found in scaler._found_inf_per_device(self).values():
                    found.fill_(1.0)  # as under DDP, an overflow on any rank lowers the scale on all
            tracker.after_step()

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients as in PyTorch, including any that this step has already sent. Raises nothing."""
        super().zero_grad(set_to_none)
        self._participant.gradients.discard()
        if (tracker := self._participant.tracker) is not None:
            tracker.zeroed()

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without sending them, like `no_sync()` of DDP. It is optional, but lets the last
        backward pass of a step overlap with the transfer. Raises nothing."""
        with self._participant.no_sync():
            yield

    # --- resuming

    def track(self, **objects: Any) -> None:
        """Store this rank's state with every step, and restore it now if the run is being resumed.

        Call this once, after creating the objects and before the loop. The state consists of the objects, the
        hyperparameters, the global random number generators and the buffers; it is limited to 1 MiB per step, except
        for objects that are equal on all ranks, such as an average of the weights. After a restart `model.step` may
        move back by one: that step is computed again, but it is not applied twice.
        The call also covers the other open optimizers of this thread, which may add objects with their own `track`.

        Args:
            **objects: anything with `state_dict` and `load_state_dict`, such as a scheduler, a GradScaler or a
                `StatefulDataLoader`, or a random number generator. None is ignored. All ranks must use the same names.

        Raises:
            InvalidArgument: an object has no state, or its state is too large or not plain data.
            FailedPrecondition: the call is late or repeated, the names differ from the stored ones, or a server is
                too old.
        """
        self._participant.track(objects)

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the epochs up to `count`, starting with the one in which a resumed run stopped. Use it in place of
        `range(count)`. Raises FailedPrecondition unless a data loader is tracked."""
        if (tracker := self._participant.tracker) is None:
            raise FailedPrecondition("epochs() cannot resume without track()", "call track(loader=...) first")
        if tracker.epoch >= count:
            self._participant.check_run(RunIdentity.check_finished)
        return tracker.epochs(count)

    def enumerate(self, loader: Any) -> Iterator[tuple[int, Any]]:
        """Yield (index, batch) like `enumerate(loader)`, but continue the index in a resumed epoch. Raises
        FailedPrecondition unless the loader is tracked."""
        if (tracker := self._participant.tracker) is None:
            raise FailedPrecondition("enumerate() cannot resume without track()", "call track(loader=...) first")
        return tracker.enumerate(loader)

    def begin_step(self) -> None:
        """Mark the point at which a restart resumes, before the step's first batch is fetched. `model.steps` and a
        tracked `StatefulDataLoader` do this automatically; other loops may call it. Raises what `track` raises."""
        self._participant.begin_step()
        collectives.report(self.model, "step")

    def flush(self) -> None:
        """Wait until the servers have the weights after the last step. Every rank must call this.

        An optimizer that runs on the workers otherwise stores them when the next step begins, or in `close`.

        Raises:
            FailedPrecondition: the ranks have different weights or state. The error names the tensor.
            DeadlineExceeded: another rank did not make the call.
        """
        self._participant.flush()

    def state_dict(self) -> dict[str, Any]:
        """The hyperparameters, the step, and the state of an optimizer that runs on the workers. Other moments stay on
        the servers; `model.save` includes them. Raises nothing."""
        if isinstance(self._stock, OwnOptimizers):
            return self._stock.state_dict() | {"step": self.model.step}
        return super().state_dict() | ({} if self._stock is None else {"step": self.model.step})

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the hyperparameters, and the state of an optimizer that runs on the workers.

        Raises:
            FailedPrecondition: the state dict is of another step than the servers' model.
            InvalidArgument: it contains moments, and the optimizer runs on the servers.
        """
        if isinstance(self._stock, OwnOptimizers):
            self._participant.accept_checkpoint(state_dict.get("step", 0))
            self._stock.load_state_dict(state_dict)
            self.param_groups, self.state = self._stock.param_groups, self._stock.state
            return
        check_no_state(state_dict.get("state", {}).values())
        self._participant.accept_checkpoint(state_dict.get("step", self.model.step))
        groups = self.param_groups
        super().load_state_dict(state_dict)
        for group, loaded in zip(groups, self.param_groups, strict=True):
            group.update(loaded)
        self.param_groups = groups

    def broadcast_parameters(self) -> None:
        """Set the module to the model's current weights, which undoes any other change to them. The constructor does
        this too. Raises FailedPrecondition while a step is in flight, and DeadlineExceeded."""
        self._participant.broadcast_parameters()

    def broadcast_buffers(self, module: torch.nn.Module) -> None:
        """Copy rank 0's persistent buffers to all ranks. Every rank must call this. The values are those that rank 0's
        module had at its first call in the model's life; the model NAME.buffers keeps them. Afterwards each rank
        changes its own buffers. Raises InvalidArgument for a buffer that float32 cannot represent exactly,
        SpecMismatch, DeadlineExceeded."""
        self._participant.broadcast_buffers(module)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Raises FailedPrecondition: the parameter groups are fixed when the model is created."""
        if hasattr(self, "_participant"):
            raise FailedPrecondition(
                "a second parameter group cannot be added" if self._stock is None else "no group can be added later",
                "create an optimizer of torch.optim with all groups first; a frozen parameter may be unfrozen later",
            )
        super().add_param_group(param_group)

    def __getstate__(self) -> dict[str, Any]:
        """Called by pickle and copy. Raises TypeError, because a rank cannot be held twice."""
        raise TypeError(
            "a DistributedOptimizer holds a rank and a connection, and can't be copied or pickled: "
            "keep its state_dict(), or the whole model with optimizer.model.save(path)"
        )

    def close(self) -> None:
        """Remove the hooks, free the rank, and close the client unless it was passed to the constructor. Raises
        FailedPrecondition in a callback of the client."""
        self._participant.leave()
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
