"""Defines a Hugging Face `Trainer` that trains through the parameter servers and resumes from them.

Accelerate runs as a single process on every rank, so there is no process group and no DDP wrapper. Instead, this
package shards the batches itself, and combines losses and metrics with `Model.gather`.

The training loop is still the one in Transformers. Each step begins in `get_batch_samples`, which is also where a
restarted worker resumes.
"""

from __future__ import annotations

import contextlib
import logging
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers.trainer_utils import get_last_checkpoint

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.adapters.pytorch.common.run_facts import data_digest, plain_settings
from paramserver.worker.adapters.pytorch.embedding.modules import check_no_tables
from paramserver.worker.adapters.pytorch.optimizer import collectives
from paramserver.worker.adapters.pytorch.optimizer.api import DistributedOptimizer
from paramserver.worker.adapters.pytorch.resume.random_state import random_state_kept
from paramserver.worker.adapters.run_identity import DATA, RunIdentity
from paramserver.worker.adapters.transformers.all_ranks import AllRanks
from paramserver.worker.adapters.transformers.arguments import (
    TrainingArguments,
    assign_rank,
    check_arguments,
    launcher_hidden,
    settings_of,
)
from paramserver.worker.adapters.transformers.batches import RankBatchSampler, SeededDataset, unchanged
from paramserver.worker.adapters.transformers.progress import TrainerProgress
from paramserver.worker.adapters.versions import release
from paramserver.worker.api.client.client import Client
from paramserver.worker.checkpoint.change import reject_ranks

log = logging.getLogger("paramserver")

TESTED_VERSION = "5.27"
"""The newest release that `make test-versions` has passed with."""

_PRIVATE_METHODS = ("_init_training_state", "_prepare_for_training", "_run_epoch", "_finalize_training")
_PRIVATE_METHODS_OF_A_STEP = ("_clip_grad_norm", "_get_grad_norm", "_track_num_input_tokens")


class Trainer(transformers.Trainer):
    """A fault-tolerant, data-parallel replacement for `transformers.Trainer`.

    The servers average and clip the gradients and run the optimizer. `train()` resumes at the servers' current step. It
    restores this rank's data position, random state, scheduler and `TrainerState` from that step.

    Attributes:
        name: The model's name on the servers.
    """

    accelerator: Any
    optimizer: Any
    lr_scheduler: Any
    current_flos: float
    _created_lr_scheduler: bool
    _total_loss_scalar: float

    def __init__(
        self,
        model: Any = None,
        args: transformers.TrainingArguments | None = None,
        *positional: Any,
        name: str | None = None,
        servers: str | Sequence[str] | Client | None = None,
        optimizer_options: Mapping[str, Any] | None = None,
        **keywords: Any,
    ) -> None:
        """Create the trainer. It connects to the servers in `train()`.

        Arguments that are not described here are the same as for `transformers.Trainer`.

        Args:
            model: The model to train.
            args: A `paramserver.transformers.TrainingArguments`. A `transformers.TrainingArguments` is also accepted if
                it has not started a process group.
            name: The model's name on the servers. If the model exists, training resumes. The default is the last
                component of `output_dir`.
            servers: The servers' addresses, or a `paramserver.Client`. None reads `PARAMSERVER_SERVERS`.
            optimizer_options: Arguments for `paramserver.torch.DistributedOptimizer`, such as `local_update` or
                `codec`.

        Raises:
            InvalidArgument: An option is not supported. The error names the option.
            FailedPrecondition: A process group was started, or this version of Transformers is not supported.
        """
        for method in (*_PRIVATE_METHODS, *_PRIVATE_METHODS_OF_A_STEP):
            if not hasattr(transformers.Trainer, method):
                raise FailedPrecondition(
                    f"transformers {transformers.__version__} is not supported, because it has no Trainer.{method}",
                    f"install transformers {TESTED_VERSION}",
                )
        if release(transformers.__version__) > release(TESTED_VERSION):
            log.warning("the Trainer is tested up to transformers %s, not %s", TESTED_VERSION, transformers.__version__)
        # `fault_tolerant` passes these options in `_given`, because a subclass's constructor does not forward them.
        given = getattr(self, "_given", {})
        name, servers = given.get("name", name), given.get("servers", servers)
        optimizer_options = given.get("optimizer_options", optimizer_options)
        of_subclass = set(vars(self))
        args = TrainingArguments(output_dir="tmp_trainer") if args is None else args
        check_arguments(args)
        assign_rank(args)
        self._options = dict(optimizer_options or {})
        if reserved := sorted(self._options.keys() & {"max_grad_norm", "mode", "name", "rank", "ranks", "servers"}):
            raise InvalidArgument(f"optimizer_options contains {reserved[0]!r}, which the Trainer sets", "remove it")
        reject_ranks(self._options.get("change"), "the Trainer")
        self.name = name or re.sub(r"[^A-Za-z0-9_.-]", "_", Path(args.output_dir).absolute().name)
        self._servers = servers
        self._distributed: DistributedOptimizer | None = None
        self._checkpoint: str | None = None
        self._random_from: str | None = None
        self._first_step = 0
        """The step of the checkpoint from which the run started."""
        self._progress = TrainerProgress(self, 0)
        self._initial_attributes: dict[str, Any] | None = None
        with launcher_hidden():
            super().__init__(model, args, *positional, **keywords)
        if self.is_deepspeed_enabled or self.is_fsdp_enabled or self.accelerator.scaler is not None:
            raise InvalidArgument(
                "Accelerate is configured for DeepSpeed, FSDP or fp16, which are not supported",
                "start the script with `paramserver launch` or torchrun, without ACCELERATE_* variables",
            )
        self._local_accelerator = self.accelerator
        self._inherited = vars(self).keys() - of_subclass

    def train(self, resume_from_checkpoint: str | bool | None = None, trial: Any = None, *more: Any, **kw: Any) -> Any:
        """Train the model, or resume training if the servers already have a model of this name.

        Args:
            resume_from_checkpoint: A checkpoint from which a new model starts, such as one written under DDP. If the
                servers already have the run, its checkpoints are ignored.
            trial: Not supported.

        Returns:
            A `TrainOutput`, as in Transformers.

        Raises:
            InvalidArgument: The optimizer, the data set or the sampler is not supported.
            FailedPrecondition: The checkpoint, the arguments or the data do not match the run on the servers.
            DeadlineExceeded: Another rank or the servers did not respond in time.
        """
        if trial is not None:
            raise InvalidArgument(
                "hyperparameter_search() is not supported", "run one job per trial, with its own name"
            )
        if resume_from_checkpoint is True:
            resume_from_checkpoint = get_last_checkpoint(self.args.output_dir)
            if resume_from_checkpoint is None:
                raise InvalidArgument(
                    f"resume_from_checkpoint: {self.args.output_dir} has no checkpoint",
                    "omit it; train() resumes from the servers",
                )
        self._checkpoint = str(resume_from_checkpoint) if resume_from_checkpoint else None
        if self._initial_attributes is None:
            self._initial_attributes = {key: one for key, one in vars(self).items() if key not in self._inherited}
        with contextlib.ExitStack() as self._closing:
            return super().train(None, None, *more, **kw)

    @property
    def _connected(self) -> DistributedOptimizer:
        if self._distributed is None:
            raise FailedPrecondition("the Trainer is not connected to the servers", "call train()")
        return self._distributed

    def _changed_attributes(self) -> dict[str, Any]:
        """Return the numeric attributes of a subclass, such as counters, that have changed during training."""
        pairs = ((key, old, vars(self).get(key)) for key, old in (self._initial_attributes or {}).items())
        return {key: new for key, old, new in pairs if type(new) in (bool, int, float) and new is not old}

    # --- data

    def get_train_dataloader(self) -> torch.utils.data.DataLoader:
        """Return this rank's share of the batches. Raises InvalidArgument for an iterable data set."""
        if isinstance(self.train_dataset, torch.utils.data.IterableDataset):
            raise InvalidArgument(
                "train_dataset is an IterableDataset, whose position cannot be restored after a restart",
                "use a data set with __len__ and __getitem__",
            )
        stock = super().get_train_dataloader()
        return torch.utils.data.DataLoader(
            SeededDataset(stock.dataset, stock.collate_fn),
            batch_sampler=RankBatchSampler(stock.batch_sampler, self.args),
            collate_fn=unchanged,
            num_workers=stock.num_workers,
            pin_memory=stock.pin_memory,
            prefetch_factor=stock.prefetch_factor,
            persistent_workers=stock.persistent_workers,
            multiprocessing_context=stock.multiprocessing_context,
            # A loader with persistent workers draws a random seed once per process. A restarted process therefore draws
            # one more random number than an uninterrupted run. Use a separate generator, so that this does not change
            # the global random state.
            generator=torch.Generator() if stock.persistent_workers else None,
        )

    def set_initial_training_values(self, args: Any, dataloader: Any) -> Any:
        """Call the base method. Raises InvalidArgument if this class did not shard the data loader."""
        if not isinstance(getattr(dataloader, "batch_sampler", None), RankBatchSampler):
            raise InvalidArgument(
                "get_train_dataloader() was overridden, so every rank could receive the same batches",
                "use data_collator=, or override _get_train_sampler()",
            )
        self._progress = TrainerProgress(self, len(dataloader))
        return super().set_initial_training_values(args, dataloader)

    # --- starting and resuming

    def _init_training_state(self, max_steps: int, per_epoch: int, epochs: int, *more: Any) -> tuple[int, int]:
        super()._init_training_state(max_steps, per_epoch, epochs, *more)
        optimizer = self._connect()
        first = self._check_step(optimizer.model.step, max_steps)
        optimizer._participant.check_run(lambda run: self._check_run(run, optimizer.model.step == max_steps))
        self._tr_loss = torch.tensor(0.0, device=self.args.device)
        self._total_loss_scalar, self._globalstep_last_logged = 0.0, 0
        if self._created_lr_scheduler:
            self.lr_scheduler = None
        self.create_scheduler(num_training_steps=max_steps)
        optimizer.track(scheduler=self.lr_scheduler, trainer=self._progress)
        if first and not self.state.global_step and not optimizer._participant.gradients.replaying:
            position = super()._init_training_state(max_steps, per_epoch, epochs, self._checkpoint, None)
            self._progress.epoch, self._progress.batches = position
            self._start_from(Path(self._checkpoint or ""), first)
        if self.state.global_step != optimizer.model.step:
            raise FailedPrecondition(
                f"model {self.name!r} is at step {optimizer.model.step}, but the servers have no Trainer state for it",
                "pass another name= to start a new run",
            )
        if self.state.global_step:
            log.warning(
                "model %r resumes from the servers at step %d of %d", self.name, optimizer.model.step, max_steps
            )
        return self._progress.epoch, self._progress.batches

    def _connect(self) -> DistributedOptimizer:
        # Reject embedding tables, because the Trainer's checkpoints would not contain their rows.
        check_no_tables(self.model, "the Trainer")
        self.create_optimizer()  # An override may set `self.optimizer` without returning it.
        stock = self.optimizer
        self.optimizer = self._distributed = optimizer = DistributedOptimizer(
            stock,
            self.model,
            name=self.name,
            servers=self._servers,
            rank=self.args.process_index,
            ranks=self.args.world_size,
            # An infinite limit clips nothing, but the servers still report the norm for the log.
            max_grad_norm=self.args.max_grad_norm if self.args.max_grad_norm > 0 else math.inf,
            **self._options,
        )

        def disconnect() -> None:
            self.optimizer, self._distributed = stock, None
            optimizer.close()

        self._closing.callback(disconnect)
        if collectives.is_active():
            self.callback_handler.callbacks.insert(0, sections := _Sections(optimizer))
            self._closing.callback(self.remove_callback, sections)
        return optimizer

    def _check_run(self, run: RunIdentity, finished: bool) -> None:
        settings = plain_settings(settings_of(self.args))
        for adapter, config in getattr(self.model, "peft_config", {}).items():
            numbers = {key: value for key, value in vars(config).items() if isinstance(value, int | float)}
            settings |= {f"{key} of the adapter {adapter!r}": value for key, value in numbers.items()}
        # `warmup_steps` is only recorded and not required to match, because it may grow when a run is extended.
        run.note({"warmup_steps": settings.pop("warmup_steps", None)})
        run.require_hyperparameters()
        run.expect({DATA: data_digest(self.train_dataset), **settings})
        if finished:
            run.check_finished()

    def _check_step(self, step: int, max_steps: int) -> int:
        """Return the checkpoint's step if the run may have to start from that checkpoint, and otherwise 0."""
        if step > max_steps:
            raise FailedPrecondition(
                f"model {self.name!r} is at step {step} on the servers, but this run ends at step {max_steps}",
                "train for more steps, or pass another name= to start a new run",
            )
        if self._checkpoint is None:
            return 0
        directory = Path(self._checkpoint).resolve()
        own = directory.parent == Path(self.args.output_dir).resolve()
        if step and own and directory.is_dir() and not (directory / "trainer_state.json").exists():
            return 0  # A worker was killed while it wrote this checkpoint.
        saved = transformers.TrainerState.load_from_json(str(directory / "trainer_state.json")).global_step
        if saved == step or (not step and (directory / "optimizer.pt").exists()):
            return saved
        if saved > step or not (own or saved == self._connected._participant.first_step()):
            raise FailedPrecondition(
                f"resume_from_checkpoint: {self._checkpoint} is {'older' if saved < step else 'newer'} "
                f"(step {saved}) than model {self.name!r} on the servers (step {step})",
                "omit it to resume from the servers; to start from it, it needs optimizer.pt and a new name=",
            )
        return 0

    def _start_from(self, directory: Path, step: int) -> None:
        self._load_from_checkpoint(str(directory))
        state = torch.load(directory / "optimizer.pt", map_location="cpu", weights_only=True)
        self._connected.load_state_dict(state | {"step": step})
        self.lr_scheduler.load_state_dict(torch.load(directory / "scheduler.pt", weights_only=True))
        self._random_from, self._first_step = str(directory), step

    def _prepare_for_training(self, *positional: Any, **keywords: Any) -> Any:
        # Clear the flag, so that Transformers does not replace the scheduler that was passed to `optimizer.track`.
        created, self._created_lr_scheduler = self._created_lr_scheduler, False
        try:
            return super()._prepare_for_training(*positional, **keywords)
        finally:
            self._created_lr_scheduler = created

    def _run_epoch(self, *, epoch: int, train_dataloader: Any, **keywords: Any) -> Any:
        train_dataloader.batch_sampler.set_epoch(epoch)
        if epoch != self._progress.epoch:
            self._progress.epoch, self._progress.batches = epoch, 0
        # Transformers skips completed batches only if it is given a checkpoint name. Any name works, because
        # Transformers uses it only to call `_load_rng_state`, which ignores it.
        keywords["resume_from_checkpoint"] = self.name
        self._all_ranks = AllRanks(self._local_accelerator, self.args, self._connected)
        with self._using(self._all_ranks):
            return super()._run_epoch(epoch=epoch, train_dataloader=train_dataloader, **keywords)

    @contextlib.contextmanager
    def _using(self, accelerator: Any) -> Iterator[None]:
        before, self.accelerator = self.accelerator, accelerator
        try:
            yield
        finally:
            self.accelerator = before

    def _load_rng_state(self, checkpoint: str | None) -> None:
        """Load the random state of the checkpoint that starts the run. After a restart, `begin_step` restores it."""
        super()._load_rng_state(self._random_from)
        self._random_from = None

    # --- the training step

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: Any) -> tuple[list[Any], Any]:
        """Begin a step, and return its batches and the total number of labels on all ranks. Raises DeadlineExceeded."""
        self._load_rng_state(None)
        self._connected.begin_step()
        self._all_ranks.begin_step(self.state.global_step)
        batches, labels = super().get_batch_samples(epoch_iterator, num_batches, device)
        self._progress.batches += len(batches)
        state = self.state
        if self.args.include_num_input_tokens_seen != "no":
            before = state.num_input_tokens_seen
            for batch in batches:
                with self._using(self._local_accelerator):
                    super()._track_num_input_tokens(batch)
            counts = self._gather(state.num_input_tokens_seen - before, state.global_step, "inputs")
            state.num_input_tokens_seen = before + sum(counts)
        if labels is not None and self.args.average_tokens_across_devices and self.args.n_gpu > 1:
            # With several GPUs in one process (DataParallel), Transformers multiplies the loss by the number of GPUs,
            # but not by the number of ranks. The loss is divided by `labels`, so dividing `labels` by the number of
            # ranks supplies the missing factor.
            labels = labels / self.args.world_size
        return batches, labels

    def _track_num_input_tokens(self, inputs: Any) -> None:
        """Do nothing, because `get_batch_samples` has already counted the tokens."""

    def _clip_grad_norm(self, model: Any) -> None:
        """Do nothing, because the servers clip the mean gradient."""

    def _get_grad_norm(self, model: Any, grad_norm: Any = None) -> None:
        """Return None, because the norm is known only after the step."""

    # --- logging, evaluation and checkpoints

    def _gather(self, value: Any, step: int, key: str) -> list[Any]:
        return [value] if self.args.world_size == 1 else self._connected.model.gather(value, step=step, key=key)

    def _combine_totals(self) -> None:
        """Average the running loss over the ranks, and add up their floating-point operations."""
        totals = self._gather((self._tr_loss.item(), self.current_flos), self.state.global_step - 1, "totals")
        self._tr_loss.fill_(sum(loss for loss, _ in totals) / len(totals))
        self.state.total_flos += sum(operations for _, operations in totals)
        self.current_flos = 0

    def _maybe_log_save_evaluate(self, tr_loss: Any, grad_norm: Any, *more: Any, **keywords: Any) -> None:
        if self.control.should_log and self.state.global_step > self._globalstep_last_logged:
            self._combine_totals()
        super()._maybe_log_save_evaluate(tr_loss, self._connected.grad_norm, *more, **keywords)

    def _evaluate(self, *positional: Any, **keywords: Any) -> Any:
        with random_state_kept() if self.args.dataloader_persistent_workers else contextlib.nullcontext():
            with self._using(self._local_accelerator):
                return super()._evaluate(*positional, **keywords)

    def evaluation_loop(self, *positional: Any, **keywords: Any) -> Any:
        """Evaluate all batches on every rank.

        This also applies when a callback starts an evaluation during training.
        """
        with self._using(self._local_accelerator):
            return super().evaluation_loop(*positional, **keywords)

    def _save_checkpoint(self, *positional: Any, **keywords: Any) -> None:
        self._combine_totals()
        super()._save_checkpoint(*positional, **keywords)
        # The gather also makes the other ranks wait until the checkpoint is complete. They may load it when training
        # ends.
        state = self.state
        state.best_model_checkpoint = self._gather(state.best_model_checkpoint, state.global_step - 1, "saved")[0]

    def _finalize_training(self, *positional: Any, **keywords: Any) -> Any:
        # `_init_training_state` calls `check_finished` only if the run has reached `max_steps`. A run with early
        # stopping can finish before `max_steps`, so call it here too.
        self._connected._participant.check_run(RunIdentity.check_finished)
        self._connected.flush()  # Finish the last step before Transformers loads the best model.
        if (steps := self.state.global_step) > self._first_step:
            self._combine_totals()
            # Transformers divides the total loss by the number of steps that this process ran. The total also includes
            # the steps before a restart, so scale it down to get the correct mean.
            share = (steps - self._initial_global_step) / (steps - self._first_step)
            self._total_loss_scalar = (self._total_loss_scalar + self._tr_loss.item()) * share
            self._tr_loss.zero_()
        return super()._finalize_training(*positional, **keywords)


class _Sections(transformers.TrainerCallback):
    """Reports the start of each epoch and the end of training to the "paramserver" backend of `torch.distributed`.

    The backend uses these events to identify the collective calls that a restarted worker repeats.
    """

    def __init__(self, optimizer: DistributedOptimizer) -> None:
        self._model = optimizer.model

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        collectives.report(self._model, "epoch", int(state.epoch or 0))

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        collectives.report(self._model, "end", state.max_steps)
