"""Defines `ParamServerStrategy`, which connects Lightning's Trainer to a `DistributedOptimizer`.

The Trainer keeps the module's own optimizer, so schedulers and callbacks work as usual. The strategy replaces only the
optimizer's step, and runs it on the servers.

A step must begin before its batch is fetched, but Lightning has no hook at that point. The strategy therefore wraps
`on_run_start` and `advance` of Lightning's epoch loop during `fit()`.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.fabric.utilities.seed import reset_seed
from lightning.pytorch.strategies import ParallelStrategy, Strategy
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities.data import has_len_all_ranks
from lightning.pytorch.utilities.exceptions import SIGTERMException
from lightning.pytorch.utilities.rank_zero import rank_zero_only

from paramserver.common.checksum import digest
from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.lightning import checks, metrics
from paramserver.worker.adapters.lightning.collectives import Collectives, on_device, with_devices
from paramserver.worker.adapters.lightning.progress import FitProgress
from paramserver.worker.adapters.pytorch.common.run_facts import data_digest, plain_settings
from paramserver.worker.adapters.pytorch.embedding.modules import check_no_tables
from paramserver.worker.adapters.pytorch.optimizer.api import DistributedOptimizer
from paramserver.worker.adapters.pytorch.optimizer.state.server_state import ServerState
from paramserver.worker.adapters.pytorch.optimizer.state_dicts import STAMP
from paramserver.worker.adapters.run_identity import DATA, RunIdentity
from paramserver.worker.api.client.client import Client
from paramserver.worker.checkpoint.change import reject_ranks
from paramserver.worker.device.arrays import bytes_of
from paramserver.worker.environment import local_rank_from_environment, rank_from_environment
from paramserver.worker.types.spec import Asynchronous

log = logging.getLogger("paramserver")

_REDUCTIONS: dict[str, Any] = {
    "sum": torch.sum,
    "mean": torch.sum,
    "avg": torch.sum,
    "min": torch.amin,
    "max": torch.amax,
}


class ParamServerStrategy(ParallelStrategy):
    """A fault-tolerant replacement for `strategy="ddp"`.

    The servers average the gradients and run the optimizer. A worker that is restarted resumes from the servers at the
    same batch, while the other workers wait. Start the workers with `paramserver launch` or `torchrun`.

    Attributes:
        distributed_optimizer: the `DistributedOptimizer` during `fit()`, and otherwise None. Use it for `grad_norm`
            and `model.save()`.
    """

    strategy_name = "paramserver"
    _optimizers: list[Any]
    is_distributed = True
    """This flag makes Lightning add a DistributedSampler."""

    def __init__(
        self,
        *,
        name: str,
        servers: str | Sequence[str] | Client | None = None,
        timeout: float | None = None,
        **options: Any,
    ) -> None:
        """Read this worker's rank from the environment. The strategy connects when the Trainer starts.

        Args:
            name: The model's name on the servers. If the model exists, training resumes. The strategy also creates the
                small model `NAME.lightning` for collective calls outside the training loop.
            servers: The servers' addresses, or a `paramserver.Client`. None reads `PARAMSERVER_SERVERS`.
            timeout: How many seconds to wait for the servers or for another worker. The default is 600.
            **options: Arguments for `DistributedOptimizer`, such as `local_update`, `codec` or `exact_resume`.

        Raises:
            InvalidArgument: An option is reserved for the launcher or the Trainer, or the environment is not valid.
        """
        super().__init__()
        if reserved := sorted(options.keys() & {"rank", "ranks", "max_grad_norm"}):
            hint = "the launcher sets the ranks, and Trainer(gradient_clip_val=...) sets the norm"
            raise checks.unsupported(f"the option {reserved[0]}", hint)
        if isinstance(mode := options.get("mode"), Asynchronous):
            hint = "Lightning's collective calls need all ranks at one step; use DistributedOptimizer in a plain loop"
            raise checks.unsupported(f"mode={mode}", hint)
        reject_ranks(options.get("change"), "the Lightning strategy")
        self._name, self._timeout, self._options = name, timeout, options
        self._servers = servers
        self._rank, self._ranks = rank_from_environment(None, None)
        self._collectives = Collectives(name, servers, self._rank, self._ranks, timeout)
        self._closing = contextlib.ExitStack()
        self.distributed_optimizer: DistributedOptimizer | None = None
        self._progress: FitProgress | None = None
        self._begun: int | None = None
        """The step that began most recently, or None outside the training loop."""
        self._phase = "new"
        """The prefix of the keys of collective calls outside the training loop. It must be the same after a restart."""

    # --- ranks and devices

    @property
    def global_rank(self) -> int:
        """The rank of this worker."""
        return self._rank

    @property
    def world_size(self) -> int:
        """The number of workers."""
        return self._ranks

    @property
    def local_rank(self) -> int:
        """The index of this worker on its machine."""
        return local_rank_from_environment() or 0

    @property
    def node_rank(self) -> int:
        """The index of this worker's machine."""
        return int(os.environ.get("GROUP_RANK", self._rank // int(os.environ.get("LOCAL_WORLD_SIZE", 1))))

    @property
    def root_device(self) -> torch.device:
        """The device of this worker. Workers share devices if there are too few."""
        return self.parallel_devices[self.local_rank % len(self.parallel_devices)]

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """The arguments of the DistributedSampler."""
        return {"num_replicas": self._ranks, "rank": self._rank}

    def set_world_ranks(self) -> None:
        """Set the rank that Lightning's `rank_zero_only` uses."""
        rank_zero_only.rank = self._rank

    def model_to_device(self) -> None:
        """Move the module to this worker's device."""
        self.model.to(self.root_device)

    # --- the start and the end of fit(), validate(), test() and predict()

    def setup_environment(self) -> None:
        """Check the Trainer's settings and connect. Raises InvalidArgument for a setting that cannot work."""
        super().setup_environment()
        reset_seed()  # DDP does this too, so both strategies draw the same random numbers.
        trainer = self.lightning_module.trainer
        if trainer.state.fn == TrainerFn.FITTING:
            checks.check_fit(trainer)
            checks.check_checkpoint_hooks(trainer, exact_resume=self._options.get("exact_resume", True))
            self._progress = FitProgress(trainer)
            self._closing.callback(self._progress.position.close)
        if len(self.parallel_devices) > self._ranks:
            message = "the Trainer has %d devices, but the job has %d workers; start one worker per device with %s"
            log.warning(message, len(self.parallel_devices), self._ranks, "`paramserver launch -n` or torchrun")
        self._phase = f"{trainer.state.fn.value}{trainer.global_step}"
        self._client = self._closing.enter_context(self._collectives.connected())

    def setup(self, trainer: pl.Trainer) -> None:
        """Open the model and resume its run. Raises FailedPrecondition if the Trainer does not match that run."""
        super().setup(trainer)
        for metric in metrics.of_module(self.lightning_module).values():
            if metric.dist_sync_fn is None:
                self._replace(metric, "dist_sync_fn", lambda tensor, **_: self._tensors("metric", tensor))
                self._replace(metric, "distributed_available_fn", lambda: True)
        if self._progress is None:
            self._check_same_weights()
        else:
            self._setup_fit(trainer, self._progress)

    def _check_same_weights(self) -> None:
        parameters = self.lightning_module.parameters()
        own = digest(bytes_of(one.detach().cpu()).numpy().data for one in parameters).hex()
        if len(set(self._collectives.outside_steps(f"{self._phase}/weights", own))) > 1:
            raise FailedPrecondition(
                "the ranks have different weights to evaluate",
                "call seed_everything() before creating the module, or load the same checkpoint on every rank",
            )
        # Put the digest of the weights into the keys of later collective calls. Those calls then never reuse results
        # that were stored for different weights.
        self._phase = own[:16]

    def _setup_fit(self, trainer: pl.Trainer, progress: FitProgress) -> None:
        # Reject embedding tables, because Lightning's checkpoints would not contain their rows.
        check_no_tables(self.lightning_module, "the Lightning strategy")
        connector, starts = trainer._checkpoint_connector, False
        if checkpoint := connector._loaded_checkpoint:
            states, saved = checkpoint.get("optimizer_states", []), checkpoint.get("global_step", 0)
            own = any(one.get(STAMP, {}).get("model") == self._name for one in states)
            starts = checks.check_checkpoint(self._client, self._name, trainer.ckpt_path, saved, own=own)
            for one in states:
                one.setdefault("step", saved)
        optimizer = DistributedOptimizer(
            self.optimizers[0],
            self.lightning_module,
            name=self._name,
            servers=self._client,
            rank=self._rank,
            ranks=self._ranks,
            timeout=self._timeout,
            max_grad_norm=trainer.gradient_clip_val or None,
            **self._options,
        )
        self.distributed_optimizer = self._closing.enter_context(optimizer)
        schedulers = {f"scheduler{index}": one.scheduler for index, one in enumerate(self.lr_scheduler_configs)}
        optimizer.track(trainer=progress, scaler=getattr(self.precision_plugin, "scaler", None), **schedulers)
        optimizer._participant.servers = self._servers
        if starts and not progress.resumes:
            connector.restore_training_state()
        connector._loaded_checkpoint = {}  # In every other case, the servers' state is more complete.
        progress.enter_epoch()
        step, epoch = trainer.global_step, trainer.current_epoch
        if progress.resumes and step and (0 <= trainer.max_steps <= step or 0 <= trainer.max_epochs <= epoch):
            raise FailedPrecondition(
                f"model {self._name!r} has begun step {step} in epoch {epoch}, which is beyond max_steps or max_epochs",
                "raise the limit, or use a new model name",
            )
        loop = trainer.fit_loop.epoch_loop
        self._replace(loop, "on_run_start", functools.partial(self._start_epoch, loop.on_run_start))
        self._replace(loop, "advance", functools.partial(self._advance, loop.advance))
        self._replace(self.precision_plugin, "clip_gradients", functools.partial(_clip_on_servers, trainer))

    def _replace(self, target: object, name: str, value: object) -> None:
        """Set an attribute until `teardown`."""
        if name in vars(target):
            self._closing.callback(setattr, target, name, getattr(target, name))
        else:
            self._closing.callback(delattr, target, name)
        setattr(target, name, value)

    def on_exception(self, exception: BaseException) -> None:
        """Make a worker that received SIGTERM exit with an error, so that its launcher restarts it."""
        if isinstance(exception, SIGTERMException):
            exception.code = 128 + signal.SIGTERM

    def teardown(self) -> None:
        """Release the rank and disconnect."""
        if self._progress is not None:
            self._phase = f"end{self.lightning_module.trainer.global_step}"
        self.distributed_optimizer = self._progress = self._begun = None
        self._closing.close()
        # Skip ParallelStrategy.teardown, because it removes WORLD_SIZE, which a later Trainer needs.
        # It also moves each optimizer's state to the CPU, which would download the servers' state.
        optimizers = self._optimizers
        self._optimizers = [one for one in optimizers if not isinstance(one.state, ServerState)]
        try:
            Strategy.teardown(self)
        finally:
            self._optimizers = optimizers

    def optimizer_state(self, optimizer: Any) -> dict[str, Any]:
        """Return the optimizer's state dict on rank 0, which writes the checkpoint. Other ranks download nothing."""
        return super().optimizer_state(optimizer) if self.is_global_zero else {}

    def load_optimizer_state_dict(self, checkpoint: Any) -> None:
        """Start the model from the checkpoint's optimizer state."""
        self.optimizers[0].load_state_dict(checkpoint["optimizer_states"][0])

    # --- the training loop

    def process_dataloader(self, dataloader: object) -> object:
        """Track the position of a training loader."""
        if self._progress is not None and self.lightning_module.trainer.training:
            return self._progress.position.track(dataloader)
        return dataloader

    def _start_epoch(self, start: Callable[[Any], None], fetcher: Any) -> None:
        assert self._progress is not None
        if self._begun is None:
            self._check_run(self._describe_run)
        self._progress.position.start_epoch(start, fetcher)

    def _check_run(self, check: Callable[[RunIdentity], None]) -> None:
        assert self.distributed_optimizer is not None
        self.distributed_optimizer._participant.check_run(check)

    def _describe_run(self, run: RunIdentity) -> None:
        trainer = self.lightning_module.trainer
        for owner in filter(None, (self.lightning_module, trainer.datamodule)):
            run.note({f"hparams.{key}": value for key, value in plain_settings(owner.hparams).items()})
        run.note({key: getattr(trainer, key) for key in ("gradient_clip_val", "limit_train_batches")})
        # Check that this run uses the same data as the stored run. Skip the check if Lightning reloads the loaders,
        # because they may then have different data in each epoch.
        if not trainer.reload_dataloaders_every_n_epochs:
            loaders = trainer.fit_loop._combined_loader.flattened
            sizes = [getattr(one, "batch_size", None) for one in loaders]
            run.expect({DATA: data_digest(*loaders), "the batch size": sizes})

    def on_train_end(self) -> None:
        """Raise FailedPrecondition if a new experiment trained nothing because it reused the name of a finished run."""
        self._check_run(RunIdentity.check_finished)
        assert self.distributed_optimizer is not None
        self.distributed_optimizer.flush()
        super().on_train_end()

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        optimizer, progress, trainer = self.distributed_optimizer, self._progress, self.lightning_module.trainer
        assert optimizer is not None
        assert progress is not None
        loop = trainer.fit_loop.epoch_loop
        if loop.restarting and loop._should_check_val_fx(fetcher):  # `ckpt_path` was written when a validation was due.
            if loop.restarted_on_last or loop.val_loop.restarted_mid_evaluation:
                advance(fetcher)  # This call trains nothing.
                return
            # Lightning would skip the validation within the step. That draws a random number, which a restart does not.
            loop.val_loop.increment_progress_to_evaluation_end()
            loop.restarting = False
        if self._begun is None:
            progress.enter_step(fetcher)
        if self._begun != trainer.global_step:
            if trainer.global_step != optimizer.model.step:
                raise FailedPrecondition(
                    f"the Trainer is at step {trainer.global_step}, but model {self._name!r} is at step "
                    f"{optimizer.model.step} on the servers",
                    "use a new name for a new run; optimizer_step() must call optimizer.step() exactly once",
                )
            self._begun = trainer.global_step
            self._collectives.begin_step()
            optimizer.begin_step()
        advance(fetcher)

    def optimizer_step(self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Run the step on the servers. Raises the same errors as `DistributedOptimizer.step`."""
        return super().optimizer_step(self.distributed_optimizer, closure, model, **kwargs)

    @contextlib.contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Accumulate gradients without sending them."""
        assert self.distributed_optimizer is not None
        with self.distributed_optimizer.no_sync():
            yield

    # --- collective operations

    def barrier(self, name: str | None = None) -> None:
        """Wait until every rank has reached this call.

        The servers record each rank's arrival, so a restarted rank does not wait again at a barrier that it has passed.

        Args:
            name: Lightning's name for the barrier.

        Raises:
            DeadlineExceeded: a rank did not make the call.
        """
        # Skip the barriers around the creation of loaders. A restarted rank creates its loaders at a different time
        # than the other ranks, so these barriers would not match.
        if not (name or "").endswith("_dataloader()"):
            self._gather("barrier", None)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Send a value from one rank to all ranks.

        Args:
            obj: at most 64 KiB of numbers, strings, lists, dictionaries, arrays or tensors.
            src: the rank whose value is sent.

        Returns:
            The value of `src`. Its tensors that were on an accelerator are on this worker's device.

        Raises:
            InvalidArgument: the value is too large or has another type.
            DeadlineExceeded: a rank did not make the call.
        """
        values = self._gather("broadcast", with_devices(obj) if self._rank == src else None)
        value = obj if values is None else on_device(values[src], self.root_device)
        return value.to(obj.device) if torch.is_tensor(value) and torch.is_tensor(obj) else value

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> torch.Tensor:
        """Collect a tensor from all ranks.

        Args:
            tensor: at most 64 KiB.
            group: must be None.
            sync_grads: must be False.

        Returns:
            The tensors, stacked in the order of the ranks.

        Raises:
            InvalidArgument: an argument is not supported.
            DeadlineExceeded: a rank did not make the call.
        """
        if sync_grads or group is not None:
            raise checks.unsupported("all_gather() with sync_grads=True or a process group", "use strategy='ddp'")
        return torch.stack(self._tensors("gather", tensor))

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a tensor over all ranks, in place.

        Args:
            tensor: at most 64 KiB. A value that is not a tensor is returned unchanged, as under DDP.
            group: must be None.
            reduce_op: "mean", "sum", "min" or "max", or the same as a `ReduceOp`.

        Returns:
            The tensor.

        Raises:
            InvalidArgument: an argument is not supported.
            DeadlineExceeded: a rank did not make the call.
        """
        # Lightning sums the lengths of each new loader over the ranks, only to report an empty loader. A restarted rank
        # creates its loaders at a different time than the other ranks, so these calls would not match. They are
        # therefore skipped.
        if not torch.is_tensor(tensor) or sys._getframe(1).f_code is has_len_all_ranks.__code__:
            return tensor
        operation = "sum" if reduce_op is None else str(getattr(reduce_op, "name", reduce_op)).lower()
        if operation not in _REDUCTIONS or group is not None:
            raise checks.unsupported(f"reduce({operation!r}, group={group})", "use mean, sum, min or max of all ranks")
        values = self._tensors(operation, tensor)
        result = _REDUCTIONS[operation](torch.stack(values), dim=0)
        tensor.detach().copy_(result / len(values) if operation in ("mean", "avg") else result)
        return tensor

    def _tensors(self, operation: str, tensor: torch.Tensor) -> list[torch.Tensor]:
        return [one.to(tensor.device) for one in self._gather(operation, tensor) or [tensor.detach()]]

    def _gather(self, operation: str, value: Any) -> list[Any] | None:
        """Gather a value from all ranks.

        Return None while the Trainer is handling an exception, because the other ranks do not make the same call then.
        """
        trainer = None if self.lightning_module is None else self.lightning_module.trainer
        if trainer is not None and trainer.interrupted:
            return None
        if trainer is None or self.distributed_optimizer is None:
            values = self._collectives.outside_steps(f"{self._phase}/{operation}", value)
        elif (epochs := trainer.fit_loop.epoch_progress.current).ready != epochs.started:
            # This call comes from an `on_train_epoch_start` hook. A rank that restarts anywhere in the epoch runs the
            # hook again, so the result must outlast the current step.
            values = self._collectives.outside_steps(f"epoch{epochs.started}/{operation}", value)
        elif self._begun is None:
            values = self._collectives.outside_steps(f"{self._phase}/{operation}", value)
        else:
            place = f"{self._begun}.{trainer.fit_loop.total_batch_idx}.{epochs.processed}/{operation}"
            values = self._collectives.within_step(self.distributed_optimizer.model, place, value)
        if trainer is None or not trainer.sanity_checking:
            evaluating = trainer is not None and trainer.state.fn != TrainerFn.FITTING
            self._collectives.check_repeated(value, values[self._rank], strict=evaluating and operation != "broadcast")
        return values


def _clip_on_servers(trainer: pl.Trainer, _optimizer: Any, clip_val: float, gradient_clip_algorithm: Any) -> None:
    checks.check_clipping(trainer, clip_val, gradient_clip_algorithm)
