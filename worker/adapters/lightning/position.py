"""Restores a DataLoader's position within an epoch after a restart.

An ordinary DataLoader cannot seek. This module restores the random state from the start of the epoch, and then fetches
and discards the batches that were already trained on.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import lightning.pytorch as pl
import torch

from paramserver.worker.adapters.pytorch.resume.stateful import random_state, set_random_state
from paramserver.worker.errors import FailedPrecondition

log = logging.getLogger("paramserver")


class DataPosition:
    """Records the random states that determine an epoch's batch order and the seeds of DataLoader workers."""

    def __init__(self, trainer: pl.Trainer) -> None:
        self._trainer = trainer
        self._loaders: list[Any] = []
        self.state: dict[str, Any] = {}

    def loader_added(self, loader: object) -> None:
        """Remember a training loader, and record the current random state.

        Lightning creates the first iterator right after it prepares the loaders, so that iterator starts from this
        state.
        """
        self._loaders.append(loader)
        self._mark(self._loaders)

    def start_epoch(self, start: Callable[[Any], None], fetcher: Any) -> None:
        """Wrap the epoch loop's `on_run_start`, which normally creates the iterator."""
        trainer = self._trainer
        if trainer.fit_loop.is_resuming or trainer.fit_loop.epoch_loop.restarting:
            # After `ckpt_path`, Lightning keeps its first iterator, and counts batches that it has not fetched.
            if any(getattr(one, "num_workers", 0) for one in trainer.fit_loop._combined_loader.flattened):
                # The workers have already drawn the order of epoch 0, which a restart would not repeat.
                self.recreate_iterator(fetcher)
            self.state["unfetched"] = trainer.fit_loop.epoch_loop.batch_progress.current.ready
        elif trainer.current_epoch:
            self.before_iterator()
        start(fetcher)

    def before_iterator(self) -> None:
        self._loaders.clear()
        self._mark(self._trainer.fit_loop._combined_loader.flattened)

    def _mark(self, loaders: list[Any]) -> None:
        self.state = {"iterator": random_state(), "generators": [one.get_state() for one in _generators(loaders)]}

    def before_fetch(self, fetcher: Any) -> None:
        if "first" not in self.state:
            self.state["first"] = random_state()  # a RandomSampler draws its seed in the first fetch
        if fetcher.length is None:
            self.state["last"] = random_state()  # If the length is unknown, Lightning fetches one batch ahead.

    def recreate_iterator(self, fetcher: Any) -> None:
        """Create the iterator again from its recorded random state, now that Lightning has set the samplers' epoch."""
        generators = _generators(self._trainer.fit_loop._combined_loader.flattened)
        for generator, stored in zip(generators, self.state["generators"], strict=True):
            generator.set_state(stored)
        set_random_state(self.state["iterator"])
        iter(fetcher)

    def restore(self, state: dict[str, Any], fetcher: Any, batches: int) -> None:
        """Restart the epoch from `state` and skip `batches` batches. This changes the global random state.

        Raises FailedPrecondition if the loader has too few batches.
        """
        loaders = self._trainer.fit_loop._combined_loader.flattened
        if any(getattr(loader, "persistent_workers", False) for loader in loaders):
            log.warning("with persistent_workers=True, random augmentations differ after a restart")
        self.state = state
        self.recreate_iterator(fetcher)
        fetcher.fetched += state.get("unfetched", 0)
        batches -= state.get("unfetched", 0)
        for index in range(batches):
            if index == 0:
                set_random_state(state["first"])
            elif index == batches - 1 and "last" in state:
                set_random_state(state["last"])
            next(fetcher, None)
            if fetcher.done:
                raise FailedPrecondition(
                    f"the run resumes after batch {batches} of its epoch, but the loader has only {index + 1} batches",
                    "resume with the same data and batch size, or use a new model name",
                )


def _generators(loaders: list[Any]) -> list[torch.Generator]:
    owners = []
    for loader in loaders:
        sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", getattr(loader, "sampler", None))
        # If Lightning wrapped the sampler in a DistributedSamplerWrapper, the original sampler is `dataset._sampler`.
        wrapped = getattr(getattr(sampler, "dataset", None), "_sampler", None)
        owners += [loader, sampler, wrapped]
    return [one.generator for one in owners if isinstance(getattr(one, "generator", None), torch.Generator)]
