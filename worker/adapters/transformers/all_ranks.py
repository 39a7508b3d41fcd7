"""Makes a single-process `Accelerator` behave as if it spanned all ranks, as it does under DDP.

Trainers such as those of TRL gather their metrics through the `Accelerator`. Here each collective call becomes a
`Model.gather`, whose key is the step and the number of the call within that step. The servers store the result, so a
restarted rank that repeats a call receives the same result.
"""

from __future__ import annotations

import contextlib
from typing import Any

import torch
import transformers
from accelerate.utils import recursively_apply

from paramserver.errors import InvalidArgument
from paramserver.worker.adapters.pytorch.optimizer.api import DistributedOptimizer


class AllRanks:
    """Wraps an `Accelerator`. It overrides the rank attributes and collective methods, and forwards everything else."""

    def __init__(self, accelerator: Any, args: transformers.TrainingArguments, optimizer: DistributedOptimizer) -> None:
        self._accelerator, self._optimizer = accelerator, optimizer
        self._step = self._calls = 0
        self.num_processes = args.world_size
        self.process_index, self.local_process_index = args.process_index, args.local_process_index
        self.is_main_process, self.is_local_main_process = not args.process_index, not args.local_process_index
        self.is_last_process = args.process_index == args.world_size - 1

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_accelerator"), name)

    def begin_step(self, step: int) -> None:
        self._step, self._calls = step, 0

    def _values(self, value: Any) -> list[Any]:
        if self.num_processes == 1:
            return [value]
        self._calls += 1
        found = self._optimizer.model.gather(value, step=self._step, key=f"accelerator {self._calls}")
        # Another rank's value is missing if that rank restarted and resumed further on in the script, so that it never
        # makes this call. This happens only while this rank is repeating a step whose result is discarded. This rank
        # can therefore safely substitute its own value.
        by_rank = dict(zip(found.ranks, found, strict=True))
        return [by_rank.get(rank, value) for rank in range(self.num_processes)]

    def _tensors(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        return [one.to(tensor.device) for one in self._values(tensor.detach())]

    def no_sync(self, model: Any) -> contextlib.AbstractContextManager[None]:
        return self._optimizer.no_sync()

    def wait_for_everyone(self) -> None:
        self._values(None)

    def gather(self, tensor: Any) -> Any:
        if self.num_processes == 1:
            return tensor
        return recursively_apply(
            lambda one: torch.cat(torch.atleast_1d(self._tensors(one))), tensor, error_on_other_type=True
        )

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Gather data from all ranks.

        The samples that pad the last batch of an epoch are included, as they are in the loss.
        """
        if self.num_processes == 1:
            return input_data
        if not use_gather_object and _has_only_tensors(input_data):
            return self.gather(input_data)
        return [item for items in self._values(input_data) for item in items]

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        if self.num_processes == 1:
            return self._accelerator.reduce(tensor, reduction, scale)
        if reduction not in ("sum", "mean", "max"):
            raise InvalidArgument(f"accelerator.reduce(reduction={reduction!r})", "expected 'sum', 'mean' or 'max'")

        def reduced(one: torch.Tensor) -> torch.Tensor:
            values = torch.stack(self._tensors(one))
            if reduction == "max":
                return values.amax(0)
            return values.sum(0) / len(values) if reduction == "mean" else values.sum(0)

        return recursively_apply(reduced, tensor, error_on_other_type=True)

    def pad_across_processes(self, tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False) -> Any:
        def padded(one: torch.Tensor) -> torch.Tensor:
            if not -one.dim() <= dim < one.dim():
                return one
            shape = list(one.shape)
            shape[dim] = max(self._values(shape[dim])) - shape[dim]
            padding = one.new_full(shape, pad_index)
            return torch.cat([padding, one] if pad_first else [one, padding], dim)

        return recursively_apply(padded, tensor, error_on_other_type=True)


def _has_only_tensors(data: Any) -> bool:
    try:
        recursively_apply(lambda one: one, data, error_on_other_type=True)
    except TypeError:
        return False
    return True
