"""Training arguments that report the launcher's ranks and device, but start no process group."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import os
from collections import ChainMap
from collections.abc import Iterator
from typing import Any

import torch
import transformers
from accelerate.utils import DistributedType

from paramserver.worker.environment import local_rank_from_environment, rank_from_environment
from paramserver.worker.errors import FailedPrecondition, InvalidArgument

_LAUNCHER_VARIABLES = ("LOCAL_RANK", "WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")
_UNSUPPORTED = {
    "deepspeed": "DeepSpeed runs its own optimizer and needs a process group",
    "fsdp": "FSDP shards the parameters and needs a process group",
    "parallelism_config": "tensor, context and sequence parallelism need a process group",
    "fp16": "the ranks would not share the loss scale, which bf16=True does not need",
    "auto_find_batch_size": "the ranks could choose different batch sizes",
    "ignore_data_skip": "a restarted rank must continue at the same batch as the other ranks",
    "enable_jit_checkpoint": "the servers already store every step",
    "sync_ref_model": "the servers do not store the reference model, so a restart would reset it",
}
_OF_THE_RUN = (
    "seed",
    "max_grad_norm",
    "label_smoothing_factor",
    "lr_scheduler_type",
    "neftune_noise_alpha",
    "train_sampling_strategy",
    "warmup_steps",
)
"""The arguments of Transformers that change the result, other than those of the optimizer and the batches."""

_hidden: dict[str, str] = {}
"""The launcher's variables while they are removed from the environment."""


class TrainingArguments(transformers.TrainingArguments):
    """`transformers.TrainingArguments` that never start a process group. All arguments are the same.

    `process_index`, `local_process_index` and `world_size` come from the launcher's environment.

    Raises:
        InvalidArgument: an option such as `deepspeed` or `fsdp` is not supported. The error names it.
    """

    def __post_init__(self) -> None:
        check_arguments(self)
        with launcher_hidden():
            super().__post_init__()
            _ = self.device  # creates Accelerate's state
        assign_rank(self)

    def main_process_first(self, local: bool = True, desc: str = "work") -> contextlib.AbstractContextManager[None]:
        """Raises FailedPrecondition with several ranks, because a rank that restarts alone cannot pass a barrier."""
        if self.world_size > 1:
            raise FailedPrecondition(
                f"main_process_first() cannot order the ranks for {desc}, because there are no barriers",
                "prepare the data before the launch, or protect it with a file lock",
            )
        return contextlib.nullcontext()


def settings_of(args: transformers.TrainingArguments) -> dict[str, Any]:
    """The arguments that distinguish two trials, including all that a subclass adds."""
    stock = {field.name for field in dataclasses.fields(transformers.TrainingArguments)}
    added = [field.name for field in dataclasses.fields(args) if field.name not in stock]
    return {name: getattr(args, name, None) for name in (*_OF_THE_RUN, *added)}


def check_arguments(args: transformers.TrainingArguments) -> None:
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
def launcher_hidden() -> Iterator[None]:
    """Hide the variables that make Accelerate start a process group."""
    hidden = {name: os.environ.pop(name) for name in _LAUNCHER_VARIABLES if name in os.environ}
    _hidden.update(hidden)
    try:
        yield
    finally:
        os.environ.update({name: _hidden.pop(name) for name in hidden})


def assign_rank(args: transformers.TrainingArguments) -> None:
    """Make the arguments report the launcher's ranks, while Accelerate itself remains a single process."""
    device = args.device
    if args.distributed_state.distributed_type != DistributedType.NO:
        raise FailedPrecondition(
            "the TrainingArguments have started a process group, which a restarted worker could not rejoin",
            "import TrainingArguments from paramserver.transformers, or pass their class to fault_tolerant(), and "
            "create no Accelerator before them",
        )
    environment = ChainMap(_hidden, os.environ)
    rank, ranks = rank_from_environment(None, None, environment)
    local_rank = local_rank_from_environment(environment)
    if device.type != "cpu" and local_rank is not None and hasattr(getattr(torch, device.type, None), "set_device"):
        backend = getattr(torch, device.type)
        device = torch.device(device.type, local_rank % backend.device_count())
        backend.set_device(device)
        args.distributed_state.device = vars(args)["_setup_devices"] = device
        args._n_gpu = 1
    args.distributed_state = state = copy.copy(args.distributed_state)  # a copy does not share Accelerate's state
    state.num_processes, state.process_index = ranks, rank
    state.local_process_index = rank if local_rank is None else local_rank
