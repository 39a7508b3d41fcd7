"""Samples and loads training batches reproducibly, so that a restarted worker sees the same data.

A batch depends only on the seed, the epoch, the batch's position in the epoch, and the rank.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
import transformers
from accelerate.data_loader import BatchSamplerShard, SeedableRandomSampler

from paramserver.worker.adapters.pytorch.resume.random_state import random_state_kept


class _Indices(list[Any]):
    """The indices of one batch, and the seed for loading it."""

    seed = 0


class RankBatchSampler:
    """A batch sampler that yields the same batches that Accelerate would give this rank under DDP."""

    def __init__(self, batches: Any, args: transformers.TrainingArguments) -> None:
        self._seed, self._rank, self._epoch = data_seed(args), args.process_index, 0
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


class SeededDataset(torch.utils.data.Dataset):
    """Wraps a dataset, and loads and collates each batch with the batch's own seed.

    Random masking or augmentation is then the same after a restart, no matter how far the loader's worker processes
    have read ahead.
    """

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


def unchanged(batch: Any) -> Any:
    return batch


def data_seed(args: transformers.TrainingArguments) -> int:
    return args.seed if args.data_seed is None else args.data_seed


def _mixed(*numbers: int) -> int:
    return int(np.random.SeedSequence(numbers).generate_state(1)[0])


@contextlib.contextmanager
def _seeded(seed: int) -> Iterator[None]:
    in_worker = torch.utils.data.get_worker_info() is not None
    with contextlib.nullcontext() if in_worker else random_state_kept():
        random.seed(seed)
        np.random.seed(seed)
        torch.default_generator.manual_seed(seed)
        yield
