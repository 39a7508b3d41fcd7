"""For Hugging Face Transformers: a `Trainer` that trains through the servers and resumes from them.

Accelerate runs as a single process on every rank, so there is no process group and no DDP wrapper. This module does
what they would do: it shards the batches, and sums losses and token counts with `Model.gather`. The training loop
remains that of Transformers. A step begins in `get_batch_samples`, which is where a restarted worker resumes.
"""

from __future__ import annotations

import contextlib
import copy
import json
import logging
import math
import os
import random
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from accelerate.data_loader import BatchSamplerShard, SeedableRandomSampler
from accelerate.utils import DistributedType
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import get_last_checkpoint

from paramserver.worker.client import Client
from paramserver.worker.environment import local_rank_from_environment, rank_from_environment
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.pytorch.embeddings import check_no_tables
from paramserver.worker.pytorch.stateful import random_state, set_random_state
from paramserver.worker.torch import DistributedOptimizer

__all__ = ["Trainer", "TrainingArguments"]

log = logging.getLogger("paramserver")

LOG_ENTRIES_KEPT = 200
"""How many entries of `TrainerState.log_history` survive a restart. They are stored with every step."""

_LAUNCHER_VARIABLES = ("LOCAL_RANK", "WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")
_PRIVATE_METHODS = ("_init_training_state", "_prepare_for_training", "_run_epoch", "_finalize_training")
_PRIVATE_METHODS_OF_A_STEP = ("_clip_grad_norm", "_get_grad_norm", "_track_num_input_tokens")
_UNSUPPORTED = {
    "deepspeed": "DeepSpeed runs its own optimizer and needs a process group",
    "fsdp": "FSDP shards the parameters and needs a process group",
    "parallelism_config": "tensor, context and sequence parallelism need a process group",
    "fp16": "the ranks would not share the loss scale, which bf16=True does not need",
    "auto_find_batch_size": "the ranks could choose different batch sizes",
    "ignore_data_skip": "a restarted rank must continue at the same batch as the other ranks",
    "enable_jit_checkpoint": "the servers already store every step",
}
_STATE_FIELDS = (
    "epoch",
    "global_step",
    "num_input_tokens_seen",
    "total_flos",
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
)
_COUNTERS = ("_total_loss_scalar", "_globalstep_last_logged", "current_flos")


class TrainingArguments(transformers.TrainingArguments):
    """`transformers.TrainingArguments` that never start a process group. All arguments are the same.

    `process_index`, `local_process_index` and `world_size` come from the launcher's environment.

    Raises:
        InvalidArgument: an option such as `deepspeed` or `fsdp` is not supported. The error names it.
    """

    def __post_init__(self) -> None:
        _check_arguments(self)
        with _launcher_hidden():
            super().__post_init__()
            _ = self.device  # creates Accelerate's state
        _assign_rank(self)

    def main_process_first(self, local: bool = True, desc: str = "work") -> contextlib.AbstractContextManager[None]:
        """Raises FailedPrecondition with several ranks, because a rank that restarts alone cannot pass a barrier."""
        if self.world_size > 1:
            raise FailedPrecondition(
                f"main_process_first() cannot order the ranks for {desc}, because there are no barriers",
                "prepare the data before the launch, or protect it with a file lock",
            )
        return contextlib.nullcontext()


class Trainer(transformers.Trainer):
    """A fault-tolerant, data-parallel replacement for `transformers.Trainer`.

    The servers average and clip the gradients and run the optimizer. `train()` resumes at the servers' step, with the
    data position, the random state, the scheduler and the `TrainerState` that this rank had there.

    Attributes:
        name: the model's name on the servers.
    """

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

        Args:
            model: as for `transformers.Trainer`, like all arguments that are not listed here.
            args: `paramserver.transformers.TrainingArguments`. Those of Transformers are accepted unless they have
                started a process group.
            name: the model's name on the servers; the same name resumes. None uses the last part of `output_dir`.
            servers: as for `paramserver.connect`, or a `paramserver.Client`. None reads the environment.
            optimizer_options: passed to `paramserver.torch.DistributedOptimizer`, such as `local_update` or `codec`.

        Raises:
            InvalidArgument: an option is not supported. The error names it.
            FailedPrecondition: a process group was started, or this version of Transformers is not supported.
        """
        for method in (*_PRIVATE_METHODS, *_PRIVATE_METHODS_OF_A_STEP):
            if not hasattr(transformers.Trainer, method):
                raise FailedPrecondition(
                    f"transformers {transformers.__version__} is not supported, because it has no Trainer.{method}",
                    "install transformers 5.19",
                )
        args = TrainingArguments(output_dir="tmp_trainer") if args is None else args
        _check_arguments(args)
        _assign_rank(args)
        self._options = dict(optimizer_options or {})
        if reserved := sorted(self._options.keys() & {"max_grad_norm", "mode", "name", "rank", "ranks", "servers"}):
            raise InvalidArgument(f"optimizer_options contains {reserved[0]!r}, which the Trainer sets", "remove it")
        self.name = name or re.sub(r"[^A-Za-z0-9_.-]", "_", Path(args.output_dir).absolute().name)
        self._servers = servers
        self._distributed: DistributedOptimizer | None = None
        self._checkpoint: str | None = None
        self._progress = _Progress(self, 0)
        with _launcher_hidden():
            super().__init__(model, args, *positional, **keywords)
        if self.is_deepspeed_enabled or self.is_fsdp_enabled or self.accelerator.scaler is not None:
            raise InvalidArgument(
                "Accelerate is configured for DeepSpeed, FSDP or fp16, which are not supported",
                "start the script with `paramserver launch` or torchrun, without ACCELERATE_* variables",
            )

    def train(self, resume_from_checkpoint: str | bool | None = None, trial: Any = None, *more: Any, **kw: Any) -> Any:
        """Train the model, or resume training if the servers already have a model of this name.

        Args:
            resume_from_checkpoint: not needed. If it is given, the checkpoint must be of the servers' step.
            trial: not supported.

        Returns:
            A `TrainOutput`, as in Transformers.

        Raises:
            InvalidArgument: the optimizer, the data set or the sampler is not supported.
            FailedPrecondition: the checkpoint or the arguments do not match the run on the servers.
            DeadlineExceeded: another rank or the servers did not respond in time.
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
        with contextlib.ExitStack() as self._closing:
            return super().train(None, None, *more, **kw)

    @property
    def _connected(self) -> DistributedOptimizer:
        if self._distributed is None:
            raise FailedPrecondition("the Trainer is not connected to the servers", "call train()")
        return self._distributed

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
            _SeededDataset(stock.dataset, stock.collate_fn),
            batch_sampler=_Shard(stock.batch_sampler, self.args),
            collate_fn=_unchanged,
            num_workers=stock.num_workers,
            pin_memory=stock.pin_memory,
            prefetch_factor=stock.prefetch_factor,
            persistent_workers=stock.persistent_workers,
            multiprocessing_context=stock.multiprocessing_context,
            # Persistent workers draw a seed only once per process, which must not affect the global generator.
            generator=torch.Generator() if stock.persistent_workers else None,
        )

    def set_initial_training_values(self, args: Any, dataloader: Any) -> Any:
        """As in Transformers. Raises InvalidArgument for a data loader that is not sharded by this class."""
        if not isinstance(getattr(dataloader, "batch_sampler", None), _Shard):
            raise InvalidArgument(
                "get_train_dataloader() was overridden, so every rank could receive the same batches",
                "use data_collator=, or override _get_train_sampler()",
            )
        self._progress = _Progress(self, len(dataloader))
        return super().set_initial_training_values(args, dataloader)

    # --- starting and resuming

    def _init_training_state(self, max_steps: int, *more: Any, **keywords: Any) -> tuple[int, int]:
        super()._init_training_state(max_steps, *more, **keywords)
        optimizer = self._connect()
        self._check_step(optimizer.model.step, max_steps)
        self._tr_loss = torch.tensor(0.0, device=self.args.device)
        self._total_loss_scalar, self._globalstep_last_logged = 0.0, 0
        if self._created_lr_scheduler:
            self.lr_scheduler = None
        self.create_scheduler(num_training_steps=max_steps)
        optimizer.track(scheduler=self.lr_scheduler, trainer=self._progress)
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
        check_no_tables(self.model, "the Trainer")  # its checkpoints would lack the rows
        self.create_optimizer()  # an override may set the attribute without returning it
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
        return optimizer

    def _check_step(self, step: int, max_steps: int) -> None:
        if step > max_steps:
            raise FailedPrecondition(
                f"model {self.name!r} is at step {step} on the servers, but this run ends at step {max_steps}",
                "train for more steps, or pass another name= to start a new run",
            )
        if self._checkpoint is None:
            return
        saved = transformers.TrainerState.load_from_json(os.path.join(self._checkpoint, "trainer_state.json"))
        if saved.global_step != step:
            raise FailedPrecondition(
                f"resume_from_checkpoint: {self._checkpoint} is {'older' if saved.global_step < step else 'newer'} "
                f"(step {saved.global_step}) than model {self.name!r} on the servers (step {step})",
                "omit it to resume from the servers, or load it with from_pretrained() and pass another name=",
            )

    def _prepare_for_training(self, *positional: Any, **keywords: Any) -> Any:
        created, self._created_lr_scheduler = self._created_lr_scheduler, False  # keeps the tracked scheduler
        try:
            return super()._prepare_for_training(*positional, **keywords)
        finally:
            self._created_lr_scheduler = created

    def _run_epoch(self, *, epoch: int, train_dataloader: Any, **keywords: Any) -> Any:
        train_dataloader.batch_sampler.set_epoch(epoch)
        if epoch != self._progress.epoch:
            self._progress.epoch, self._progress.batches = epoch, 0
        # Transformers skips the batches that are done only if a checkpoint is named. It reads only the random state.
        keywords["resume_from_checkpoint"] = self.name
        return super()._run_epoch(epoch=epoch, train_dataloader=train_dataloader, **keywords)

    def _load_rng_state(self, checkpoint: str | None) -> None:
        """`begin_step` restores the random state."""

    # --- a step

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: Any) -> tuple[list[Any], Any]:
        """Begin a step and return its batches, with the mean number of labels per rank. Raises DeadlineExceeded."""
        self._connected.begin_step()
        batches, labels = super().get_batch_samples(epoch_iterator, num_batches, device)
        self._progress.batches += len(batches)
        state = self.state
        if self.args.include_num_input_tokens_seen != "no":
            before = state.num_input_tokens_seen
            for batch in batches:
                super()._track_num_input_tokens(batch)
            counts = self._gather(state.num_input_tokens_seen - before, state.global_step, "inputs")
            state.num_input_tokens_seen = before + sum(counts)
        if labels is not None and self.args.average_tokens_across_devices and self.args.world_size > 1:
            # DDP divides by the total and multiplies by the number of ranks. Dividing by the mean is equivalent, and
            # also works for a custom compute_loss(), to which Accelerate reports a single process.
            counts = self._gather(int(labels), state.global_step, "labels")
            labels = torch.tensor(sum(counts) / len(counts), device=device)
        return batches, labels

    def _track_num_input_tokens(self, inputs: Any) -> None:
        """`get_batch_samples` has counted them."""

    def training_step(self, *positional: Any, **keywords: Any) -> Any:
        """As in Transformers. Only the last batch of a step sends gradients."""
        with contextlib.nullcontext() if self.accelerator.sync_gradients else self._connected.no_sync():
            return super().training_step(*positional, **keywords)

    def _clip_grad_norm(self, model: Any) -> None:
        """The servers clip the mean gradient."""

    def _get_grad_norm(self, model: Any, grad_norm: Any = None) -> None:
        """The norm is known only after the step."""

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
        with _random_state_kept() if self.args.dataloader_persistent_workers else contextlib.nullcontext():
            return super()._evaluate(*positional, **keywords)

    def _save_checkpoint(self, *positional: Any, **keywords: Any) -> None:
        self._combine_totals()
        super()._save_checkpoint(*positional, **keywords)
        # This also makes the other ranks wait until the checkpoint is complete, because they may load it at the end.
        state = self.state
        state.best_model_checkpoint = self._gather(state.best_model_checkpoint, state.global_step - 1, "saved")[0]

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        """The servers store both. A file without the moments would only appear to be complete."""

    def _save_rng_state(self, output_dir: str) -> None:
        """The servers store the random state."""

    def _finalize_training(self, *positional: Any, **keywords: Any) -> Any:
        if steps := self.state.global_step:
            self._combine_totals()
            # Transformers divides by the steps of this process, but the total includes those before a restart.
            share = (steps - self._initial_global_step) / steps
            self._total_loss_scalar = (self._total_loss_scalar + self._tr_loss.item()) * share
            self._tr_loss.zero_()
        return super()._finalize_training(*positional, **keywords)


class _Progress:
    """The state of the training loop that is stored with every step."""

    def __init__(self, trainer: Trainer, batches_per_epoch: int) -> None:
        self._trainer = trainer
        self._batches_per_epoch = batches_per_epoch
        self.epoch = 0
        self.batches = 0
        """How many batches of this epoch were fetched."""

    def _layout(self) -> dict[str, int]:
        args = self._trainer.args
        return {
            "batches per epoch": self._batches_per_epoch,
            "the batch size": args.train_batch_size,
            "gradient_accumulation_steps": args.gradient_accumulation_steps,
            "the data seed": _data_seed(args),
        }

    def _callbacks(self) -> dict[str, Any]:
        found = [one for one in self._trainer.callback_handler.callbacks if isinstance(one, ExportableState)]
        return {f"{index} {type(one).__name__}": one for index, one in enumerate(found)}

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        fields = {name: getattr(trainer.state, name) for name in _STATE_FIELDS}
        fields["log_history"] = trainer.state.log_history[-LOG_ENTRIES_KEPT:]
        return {
            "layout": self._layout(),
            "position": (self.epoch, self.batches),
            "state": json.dumps(
                fields, default=lambda value: value.tolist() if hasattr(value, "tolist") else str(value)
            ),
            "loss": trainer._tr_loss.item(),
            "counters": {name: getattr(trainer, name) for name in _COUNTERS},
            "callbacks": {name: one.state().get("attributes", {}) for name, one in self._callbacks().items()},
        }

    def load_state_dict(self, stored: Mapping[str, Any]) -> None:
        trainer = self._trainer
        for what, value in self._layout().items():
            if stored["layout"][what] != value:
                raise FailedPrecondition(
                    f"model {trainer.name!r} cannot resume: {what} was {stored['layout'][what]} and is now {value}",
                    "use the same data and arguments, or pass another name= to start a new run",
                )
        self.epoch, self.batches = stored["position"]
        _set_attributes(trainer.state, json.loads(stored["state"]))
        _set_attributes(trainer, stored["counters"])
        trainer._tr_loss.fill_(stored["loss"])
        for name, callback in self._callbacks().items():
            _set_attributes(callback, stored["callbacks"].get(name, {}))


def _set_attributes(target: object, values: Mapping[str, Any]) -> None:
    for name, value in values.items():
        setattr(target, name, value)


# --- batches that depend only on the seed, the epoch, their position and the rank


class _Indices(list[Any]):
    """The indices of one batch, and the seed for loading it."""

    seed = 0


class _Shard:
    """A batch sampler that yields the batches that Accelerate gives this rank under DDP."""

    def __init__(self, batches: Any, args: transformers.TrainingArguments) -> None:
        self._seed, self._rank, self._epoch = _data_seed(args), args.process_index, 0
        self._sampler = batches.sampler
        if isinstance(self._sampler, SeedableRandomSampler):
            self._sampler.initial_seed = self._seed
        self._batches = batches
        if args.world_size > 1:
            self._batches = BatchSamplerShard(
                batches, args.world_size, self._rank, args.accelerator_config.split_batches
            )

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[_Indices]:
        if hasattr(self._sampler, "set_epoch"):
            self._sampler.set_epoch(self._epoch)
        with _seeded(_mixed(self._seed, self._epoch)):  # all ranks must shuffle in the same way
            batches = [_Indices(batch) for batch in self._batches]
        for position, batch in enumerate(batches):
            batch.seed = _mixed(self._seed, self._epoch, position + 1, self._rank)
            yield batch


class _SeededDataset:
    """Loads and collates each batch with its own seed. Random masking or augmentation is then the same after a
    restart, however far the loader's worker processes have read ahead."""

    def __init__(self, dataset: Any, collate: Callable[[list[Any]], Any]) -> None:
        self._dataset = dataset
        self._collate = collate

    def __len__(self) -> int:
        return len(self._dataset)

    def __getitem__(self, index: Any) -> Any:
        return self._dataset[index]

    def __getitems__(self, indices: _Indices) -> Any:
        with _seeded(indices.seed):
            fetch = getattr(self._dataset, "__getitems__", None)
            return self._collate(fetch(list(indices)) if fetch else [self._dataset[index] for index in indices])


def _unchanged(batch: Any) -> Any:
    return batch


def _data_seed(args: transformers.TrainingArguments) -> int:
    return args.seed if args.data_seed is None else args.data_seed


def _mixed(*numbers: int) -> int:
    return int(np.random.SeedSequence(numbers).generate_state(1)[0])


@contextlib.contextmanager
def _random_state_kept() -> Iterator[None]:
    before = random_state()
    try:
        yield
    finally:
        set_random_state(before)


@contextlib.contextmanager
def _seeded(seed: int) -> Iterator[None]:
    in_worker = torch.utils.data.get_worker_info() is not None
    with contextlib.nullcontext() if in_worker else _random_state_kept():
        random.seed(seed)
        np.random.seed(seed)
        torch.default_generator.manual_seed(seed)
        yield


# --- arguments


def _check_arguments(args: transformers.TrainingArguments) -> None:
    for option, reason in _UNSUPPORTED.items():
        if getattr(args, option, None):
            raise InvalidArgument(f"TrainingArguments({option}=...) is not supported: {reason}", "remove the option")
    if getattr(args, "train_sampling_strategy", None) == "batch_rebalance":
        raise InvalidArgument(
            "train_sampling_strategy='batch_rebalance' is not supported", "use 'random' or 'group_by_length'"
        )
    if not getattr(args.accelerator_config, "even_batches", True):
        raise InvalidArgument("even_batches=False is not supported: all ranks must make the same steps", "remove it")


@contextlib.contextmanager
def _launcher_hidden() -> Iterator[None]:
    """Hide the variables that make Accelerate start a process group."""
    hidden = {name: os.environ.pop(name) for name in _LAUNCHER_VARIABLES if name in os.environ}
    try:
        yield
    finally:
        os.environ.update(hidden)


def _assign_rank(args: transformers.TrainingArguments) -> None:
    """Make the arguments report the launcher's ranks, while Accelerate itself remains a single process."""
    device = args.device
    if args.distributed_state.distributed_type != DistributedType.NO:
        raise FailedPrecondition(
            "the TrainingArguments have started a process group, which a restarted worker could not rejoin",
            "import TrainingArguments from paramserver.transformers, and create no Accelerator before them",
        )
    rank, ranks = rank_from_environment(None, None)
    local_rank = local_rank_from_environment()
    if device.type == "cuda" and local_rank is not None:
        device = torch.device("cuda", local_rank % torch.cuda.device_count())
        torch.cuda.set_device(device)
        args.distributed_state.device = vars(args)["_setup_devices"] = device
        args._n_gpu = 1
    args.distributed_state = state = copy.copy(args.distributed_state)  # a copy does not share Accelerate's state
    state.num_processes, state.process_index = ranks, rank
    state.local_process_index = rank if local_rank is None else local_rank
