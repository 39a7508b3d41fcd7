"""Defines `TrainingArguments` that take their rank and device from the launcher without starting a process group.

A restarted worker could not rejoin a `torch.distributed` process group. Accelerate starts one when it sees the
launcher's environment variables, so this module hides them while Accelerate initializes.
"""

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

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.adapters.pytorch.optimizer.collectives.backend import exchange_of
from paramserver.worker.environment import local_rank_from_environment, rank_from_environment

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
"""The arguments that affect the training result, apart from the settings of the optimizer and the batches."""

_hidden: dict[str, str] = {}
"""Holds the launcher's variables while `launcher_hidden` has removed them from the environment."""


class TrainingArguments(transformers.TrainingArguments):
    """A subclass of `transformers.TrainingArguments` that takes the same arguments but never starts a process group.

    `process_index`, `local_process_index` and `world_size` come from the launcher's environment.

    Raises:
        InvalidArgument: An option such as `deepspeed` or `fsdp` is not supported. The error names the option.
    """

    def __post_init__(self) -> None:
        check_arguments(self)
        with launcher_hidden():
            super().__post_init__()
            _ = self.device  # reading this property creates Accelerate's state
        assign_rank(self)

    @contextlib.contextmanager
    def main_process_first(self, local: bool = True, desc: str = "work") -> Iterator[None]:
        """Run the block on the main process first. A restarted rank does not wait again.

        Raises:
            FailedPrecondition: There are several ranks, and `paramserver launch` did not start them.
        """
        if self.world_size == 1:
            yield
            return
        exchange = exchange_of(self.process_index, self.world_size, "main_process_first()")
        if first := (self.local_process_index if local else self.process_index) == 0:
            yield
        with contextlib.closing(exchange):
            exchange.all_gather("barrier", [], self.ddp_timeout)
        if not first:
            yield


def settings_of(args: transformers.TrainingArguments) -> dict[str, Any]:
    """Return the arguments that distinguish one experiment from another, including all fields that a subclass adds."""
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
    local_rank, select = local_rank_from_environment(), torch.cuda.set_device
    if local_rank is not None:
        # Without LOCAL_RANK, Transformers selects GPU 0, which would create a CUDA context there in every rank.
        torch.cuda.set_device = lambda *_, **__: select(local_rank % torch.cuda.device_count())
    hidden = {name: os.environ.pop(name) for name in _LAUNCHER_VARIABLES if name in os.environ}
    _hidden.update(hidden)
    try:
        yield
    finally:
        torch.cuda.set_device = select
        os.environ.update({name: _hidden.pop(name) for name in hidden})


def assign_rank(args: transformers.TrainingArguments) -> None:
    """Set the rank, world size and device of `args` from the launcher.

    Accelerate itself still sees a single process.
    """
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
    # Modify a copy, so that Accelerate's shared state stays unchanged.
    args.distributed_state = state = copy.copy(args.distributed_state)
    state.num_processes, state.process_index = ranks, rank
    state.local_process_index = rank if local_rank is None else local_rank
