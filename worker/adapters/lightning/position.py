"""Connects the loader tracker to Lightning's training loaders and its data fetcher."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import lightning.pytorch as pl
import torch

from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.pytorch.resume.loaders import LoaderState
from paramserver.worker.adapters.pytorch.resume.random_state import set_random_state
from paramserver.worker.tracking import State


class DataPosition:
    def __init__(self, trainer: pl.Trainer, *, brief: bool) -> None:
        """`brief` is True if the position is stored with every step."""
        self._trainer, self._brief = trainer, brief
        self._known: dict[int, LoaderState] = {}
        self._fetcher: Any = None
        self.adapt: Callable[[LoaderState, State], State] = lambda _, state: state
        """Converts a stored state if the loader has changed."""
        self.ended: Mapping[str, Any] | None = None
        """The stored position at the end of an epoch, from which the next epoch continues."""

    def track(self, loader: Any) -> Any:
        """Return the object that Lightning should use as this training loader."""
        if id(loader) not in self._known:
            loader = loader if hasattr(loader, "__dict__") else _Iterable(loader)
            self._known[id(loader)] = tracked = LoaderState("the training loader", loader, brief=self._brief)
            tracked.checks_epoch = False
            tracked.reads_ahead = tracked.length is None  # Lightning then looks for the end of the epoch in advance.
        return loader

    @property
    def loaders(self) -> list[LoaderState]:
        combined = self._trainer.fit_loop._combined_loader
        return [] if combined is None else [self._known[id(self.track(one))] for one in combined.flattened]

    def close(self, keep: list[LoaderState] | None = None) -> None:
        for key in [key for key, one in self._known.items() if one not in (keep or ())]:
            self._known.pop(key).close()

    def start_epoch(self, start: Callable[[Any], None], fetcher: Any) -> None:
        """Wrap the epoch loop's `on_run_start`, which creates the iterator in every epoch but the first."""
        trainer, loaders, self._fetcher = self._trainer, self.loaders, fetcher
        self.close(keep=loaders)
        for one in loaders:
            one.reads_ahead = fetcher.length is None
        if self.ended is not None:
            for one, facts in zip(loaders, self.ended.get("loaders", ()), strict=False):
                with one.sources.keeping_epoch():
                    one.set(self.adapt(one, State(None, facts)))
            self.ended = None
        elif trainer.fit_loop.is_resuming or trainer.fit_loop.epoch_loop.restarting:
            # After `ckpt_path`, Lightning keeps its first iterator, whose workers have drawn the order of epoch 0.
            if any(one.base is not None and one.base.num_workers for one in loaders):
                for one in loaders:
                    state = one.get()
                    state.facts["pass"]["origin"].get("shuffling", {})["attributes"] = one.sources.get()["attributes"]
                    one.set(state)
                iter(fetcher)
        start(fetcher)

    def state(self, *, between_epochs: bool = False) -> dict[str, Any]:
        states = (one.between_passes() if between_epochs else one.get() for one in self.loaders)
        used_up = getattr(getattr(self._fetcher, "combined_loader", None), "_iterator", None)
        return {"loaders": [one.facts for one in states], "used up": list(getattr(used_up, "_consumed", ()))}

    def restore(self, state: Mapping[str, Any], fetcher: Any, batches: int) -> int:
        """Continue the stored epoch after `batches` batches. Return that number for loaders that may have changed.

        This changes the global random state. Raises FailedPrecondition if a loader has too few batches.
        """
        if "loaders" not in state:
            self._replay(state, fetcher, batches)
            return batches
        before = state["loaders"]
        states = [self.adapt(one, State(None, facts)) for one, facts in zip(self.loaders, before, strict=True)]
        if (moved := states[0].facts["pass"]) and moved.get("adapted"):
            batches = moved["position"] = moved["position"] - moved["position"] % self._trainer.accumulate_grad_batches
        for one, own in zip(self.loaders, states, strict=True):
            one.set(own)
        iter(fetcher)
        fetcher.fetched += batches
        if state["used up"] and hasattr(iterator := fetcher.combined_loader._iterator, "_consumed"):
            iterator._consumed = list(state["used up"])
        return batches

    def _replay(self, state: Mapping[str, Any], fetcher: Any, batches: int) -> None:
        """Restore a position that a release before 0.6.0 stored, by repeating the epoch's fetches."""
        owners: list[Any] = []
        for loader in fetcher.combined_loader.flattened:
            sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", getattr(loader, "sampler", None))
            # If Lightning wrapped the sampler in a DistributedSamplerWrapper, the original one is `dataset._sampler`.
            owners += [loader, sampler, getattr(getattr(sampler, "dataset", None), "_sampler", None)]
        generators = [one.generator for one in owners if isinstance(getattr(one, "generator", None), torch.Generator)]
        for generator, stored in zip(generators, state["generators"], strict=True):
            generator.set_state(stored)
        set_random_state(state["iterator"])
        iter(fetcher)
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


class _Iterable:
    """Wraps a list or a generator, whose class cannot be replaced."""

    def __init__(self, batches: Any) -> None:
        self._batches = (batches,)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._batches[0])

    def __len__(self) -> int:
        return len(self._batches[0])
