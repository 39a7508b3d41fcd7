"""Reads and restores the state of the objects, data loaders and random number generators passed to `track()`.

In this module, a *pass* is one iteration over all batches of a loader, and a *worker* is one of a loader's worker
processes (`num_workers`).

Each worker has its own global random number generators, and attaches their state to every batch. The loader remembers
the state that came with the last batch from each worker. After a restart, each worker begins with that state. No seed
is changed, so a run has the same data augmentation with and without `track()`.
"""

from __future__ import annotations

import argparse
import contextlib
import inspect
import logging
import random
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from paramserver.worker.adapters.pytorch.resume.random_state import (
    host_random_state,
    random_state_kept,
    set_host_random_state,
)
from paramserver.worker.adapters.pytorch.resume.random_state import random_state as random_state
from paramserver.worker.adapters.pytorch.resume.random_state import set_random_state as set_random_state
from paramserver.worker.adapters.pytorch.resume.running_totals import RunningTotals
from paramserver.worker.api import plain_data
from paramserver.worker.errors import FailedPrecondition, InvalidArgument

log = logging.getLogger("paramserver")


WorkerStates = Mapping[int, Mapping[str, bytes]]
"""The compressed state of each generator, by worker index and generator name. Unused generators are omitted."""


@contextlib.contextmanager
def reporting_workers(loader: Any, states: WorkerStates) -> Iterator[None]:
    """Make the workers that start in this context restore `states`, and report their state with each batch.

    The loader then yields tuples of (batch, worker index, generator states).
    """
    worker = _Worker(loader.worker_init_fn, loader.collate_fn, states)
    loader.worker_init_fn, loader.collate_fn = worker.start, worker.report
    try:
        yield
    finally:
        loader.worker_init_fn, loader.collate_fn = worker.init, worker.collate


class _Worker:
    """Wraps a loader's `worker_init_fn` and `collate_fn`. Each worker process gets its own copy of this object."""

    def __init__(self, init: Callable[[int], None] | None, collate: Callable[[Any], Any], states: WorkerStates) -> None:
        self.init, self.collate, self._states = init, collate, dict(states)
        self._seeded: dict[str, bytes] = {}

    def start(self, index: int) -> None:
        if self.init is not None:
            self.init(index)
        self._seeded = _generators()
        stored = self._states.get(index, {})
        set_host_random_state({name: plain_data.loads(zlib.decompress(one)) for name, one in stored.items()})

    def report(self, samples: Any) -> tuple[Any, int, dict[str, bytes]]:
        batch = self.collate(samples)
        used = {name: zlib.compress(one, 1) for name, one in _generators().items() if one != self._seeded[name]}
        worker = torch.utils.data.get_worker_info()
        assert worker is not None
        return batch, worker.id, used


def _generators() -> dict[str, bytes]:
    return {name: plain_data.dumps(state, name, sys.maxsize) for name, state in host_random_state().items()}


class Tracked:
    """Provides `get` and `set` for a random number generator, a plain container or an object with a `state_dict`."""

    def __init__(self, name: str, target: Any) -> None:
        """Wrap `target`. Raises InvalidArgument if its state cannot be restored in place."""
        self.name = name
        self.target = target
        self.get: Callable[[], Any]
        self.set: Callable[[Any], object]
        self.is_source = True
        """Whether the object is a *source* of batches, such as a data loader or a random number generator.

        The state of a source changes before the forward pass. Other objects, such as a scheduler, change after the
        step.
        """
        self.is_counters = isinstance(target, Mapping) and "loader" not in name
        """Whether the object is a mapping or a plain container, such as a dict of counters.

        The script may update a mapping before or after the step. A mapping is therefore restored twice: once with the
        sources, and again with the other objects.
        """
        if isinstance(target, torch.Generator):
            self.get, self.set = target.get_state, target.set_state
        elif isinstance(target, np.random.Generator):
            self.get = lambda: target.bit_generator.state
            self.set = lambda state: setattr(target.bit_generator, "state", state)
        elif isinstance(target, random.Random):
            self.get, self.set = target.getstate, target.setstate
        elif callable(getattr(target, "state_dict", None)) and callable(getattr(target, "load_state_dict", None)):
            self.get, self.set = target.state_dict, target.load_state_dict
            # A module such as Sequential is iterable, but it is not a source of batches.
            iterable = hasattr(target, "__iter__") and not isinstance(target, torch.nn.Module)
            self.is_source = "loader" in name or hasattr(target, "__next__") or iterable
        elif isinstance(target, dict | list | SimpleNamespace | argparse.Namespace):
            values = target if isinstance(target, dict | list) else vars(target)
            self.get, self.set, self.is_counters = values.copy, lambda state: _refill(values, state), True
        else:
            loader = isinstance(target, torch.utils.data.DataLoader)
            raise InvalidArgument(
                f"track({name}=...): a {type(target).__name__} has no state_dict() and load_state_dict()",
                "use torchdata.stateful_dataloader.StatefulDataLoader, which takes the same arguments"
                if loader
                else "if it is a plain value, keep it in a dict, a list or a SimpleNamespace",
            )


def _refill(target: Any, values: Any) -> None:
    target.clear()
    (target.extend if isinstance(target, list) else target.update)(values)


class TrackedLoader(Tracked):
    """A tracked `StatefulDataLoader`. It reports each fetch, because fetching a step's first batch begins that step."""

    def __init__(self, name: str, loader: Any, fetch: Callable[[TrackedLoader, Iterator[Any]], Any]) -> None:
        """Patch the loader so that its iterators call `fetch(self, iterator)` instead of `next(iterator)`."""
        super().__init__(name, loader)
        self.get, self.set = self._state, self._restore
        self.passes = 0
        """The number of passes that have begun."""
        self.position = 0
        """The number of batches that the current pass has yielded, including those before a restart."""
        self.carries = False
        """Whether any step has accumulated gradients across the end of a pass."""
        self.counts_from_0 = False
        """Whether this pass was resumed partway through, by a script that does not use `optimizer.enumerate`.

        The script's own batch index may then have restarted at 0.
        """
        self._restored: dict[str, Any] | None = None
        """The restored state from which the next pass continues, or None."""
        self._workers: dict[int, dict[str, bytes]] = {}
        """The random state of each worker, taken from the last batch that the script received from that worker."""
        self._exhausted = True
        self._abandoned = False
        """Whether persistent workers have used random numbers for batches that the script never received."""
        self._fetches = 0
        """The number of batches that this process has fetched since the last `count_batches` or `step_done`."""
        self._counts: list[int] = []
        self._skipped = 0
        """The number of batches in the current pass that were fetched before a restart."""
        self._totals: RunningTotals | None = None
        self._kind = kind = type(loader)

        def iterate(_: Any) -> Iterator[Any]:
            return _Batches(self._begin_pass(), lambda iterator: fetch(self, iterator))

        # Python looks up `__iter__` on the class instead of the instance, so give the loader its own subclass.
        loader.__class__ = type(kind.__name__, (kind,), {"__iter__": iterate, "__module__": kind.__module__})

    def close(self) -> None:
        self.target.__class__ = self._kind
        if self.target.persistent_workers:
            # Persistent workers would keep attaching their random state to each batch after tracking has ended. Loading
            # an empty state makes the loader discard them.
            self.target.load_state_dict({})

    def check_iterator(self) -> None:
        """Raise FailedPrecondition if the script created an iterator before `track()`. A restart cannot restore it."""
        if not self.passes and getattr(self.target, "_iterator", None) is not None:
            raise FailedPrecondition(f"iter({self.name}) was called before track()", "call track() first")

    def next(self, iterator: Iterator[Any]) -> Any:
        if self._skipped and self._totals is None:
            self._totals = RunningTotals(self.name, self._skipped)
        try:
            batch = next(iterator)
        except StopIteration:
            if self._totals is not None:
                self._totals.check()
            self._skipped, self._totals = 0, None
            self._exhausted = True
            # The last step of a pass may have fewer batches, which `count_batches` would mistake for prefetching. Fill
            # `_counts` to disable that check.
            self._counts += [0, 0][len(self._counts) :]
            raise
        if self.target.num_workers:
            batch, worker, states = batch
            self._workers[worker] = states
        self.position += 1
        self._fetches += 1
        return batch

    def count_batches(self) -> None:
        """Count the batches of the step whose backward pass is beginning, and warn if the script prefetches.

        A script that prefetches takes more batches for its first step than for its second step.
        """
        count, self._fetches = self._fetches, 0
        if len(self._counts) == 1 and self._counts[0] > count > 0:
            log.warning(
                "%s gave %d batches to the first step and %d to the second, so the script prefetches or peeks at a "
                "batch, and a restart would skip or repeat batches; fetch each step's batches after the previous "
                "step(), and leave prefetching to num_workers=",
                self.name,
                self._counts[0],
                count,
            )
        self._counts = [*self._counts, count][:2]

    def step_done(self) -> None:
        self._fetches = 0

    @property
    def epoch(self) -> int | None:
        """The epoch of a `DistributedSampler`, which is not part of the loader's state."""
        samplers = (self.target.sampler, self.target.batch_sampler, getattr(self.target.batch_sampler, "sampler", None))
        epochs = (getattr(sampler, "epoch", None) for sampler in samplers)
        return next((epoch for epoch in epochs if isinstance(epoch, int)), None)

    def _state(self) -> dict[str, Any] | None:
        if self._restored is not None or not self.passes:
            return self._restored  # Calling `state_dict()` on the loader now would start a pass.
        return {
            "state": self.target.state_dict(),
            "epoch": self.epoch,
            "passes": self.passes,
            "position": self.position,
            "carries": self.carries,
            "workers": self._workers,
            "abandoned": self._abandoned,
            "generator": None if self.target.generator is None else self.target.generator.get_state(),
        }

    def _restore(self, state: dict[str, Any] | None) -> None:
        self._restored = state
        if state is not None:
            self.passes, self.position, self.carries = state["passes"], state["position"], state["carries"]
            self.target.load_state_dict(state["state"])

    def enumerate(self) -> Iterator[tuple[int, Any]]:
        batches = iter(self.target)
        self.counts_from_0 = False
        return enumerate(batches, self.position)

    def ended_within_step(self) -> None:
        """Note that a pass has ended with accumulated gradients that no step has used yet.

        Raises:
            FailedPrecondition: The likely cause is that the script counts the batches of a resumed pass from 0.
        """
        if self.counts_from_0 and not self.carries:
            raise FailedPrecondition(
                f"the resumed epoch of {self.name} ended with accumulated gradients and no step(); enumerate() counts "
                "from 0 after a restart, so a test such as `i + 1 == len(loader)` misses the last batch",
                "write the loop as `for i, batch in optimizer.enumerate(loader)`",
            )
        self.carries = True

    def _iterator(self) -> Iterator[Any]:
        with self._starting_workers():
            return self._kind.__iter__(self.target)

    def _starting_workers(self) -> contextlib.AbstractContextManager[None]:
        return reporting_workers(self.target, self._workers) if self.target.num_workers else contextlib.nullcontext()

    def _new_pass(self) -> Iterator[Any]:
        self.passes, self.position, self.counts_from_0 = self.passes + 1, 0, False
        self._skipped, self._totals = 0, None
        if self.target.persistent_workers:
            self._abandoned |= not self._exhausted
        else:
            self._workers = {}
        self._exhausted = False
        return self._iterator()

    def _begin_pass(self) -> Iterator[Any]:
        restored = self._restored
        if restored is None:
            return self._new_pass()
        finished = restored["state"].get("_iterator_finished", False)
        if restored["epoch"] != self.epoch and not (finished and self.epoch):
            raise FailedPrecondition(
                f"{self.name} resumes in epoch {restored['epoch']}, but the script has set epoch {self.epoch}",
                "write the loop as `for epoch in optimizer.epochs(n)`, which starts at the right epoch",
            )
        self._restored = None
        self._exhausted = finished
        self._resume_workers(restored)
        # Creating an iterator draws random numbers. The original run created no iterator at this point, so restore the
        # generators afterwards.
        with random_state_kept(), self._starting_workers():
            self.target.state_dict()  # This creates the iterator from the loaded state.
        if restored.get("generator") is not None and self.target.generator is not None:
            self.target.generator.set_state(restored["generator"])
        if finished:
            return self._new_pass()
        self.counts_from_0, self._skipped = self.position > 0, self.position
        return self._iterator()

    def _resume_workers(self, restored: dict[str, Any]) -> None:
        """Choose the initial random state of the workers, and warn if it may differ from the original run."""
        loader, dataset = self.target, self.target.dataset
        self._workers, self._abandoned = restored.get("workers", {}), restored.get("abandoned", False)
        if not any(self._workers.values()) or (self._exhausted and not loader.persistent_workers):
            return
        if isinstance(dataset, torch.utils.data.IterableDataset):
            if not hasattr(dataset, "state_dict") and inspect.isgeneratorfunction(type(dataset).__iter__):
                self._workers = {}  # The loader replays the pass from its start, so the workers must start afresh.
                cause = "persistent_workers=True is used with an IterableDataset" * loader.persistent_workers
            else:
                cause = "an IterableDataset that restores its own state may draw random numbers while doing so"
        elif loader.snapshot_every_n_steps != 1 or not loader.in_order:
            cause = "snapshot_every_n_steps or in_order does not have its default value"
        else:
            cause = "persistent_workers=True is used, and an earlier pass was left before its end" * self._abandoned
        if cause:
            message = "%s: random augmentation in the loader's workers (num_workers) may differ after this restart: %s"
            log.warning(message, self.name, cause)


class _Batches:
    """Wraps a loader's iterator so that every `next` call goes through `fetch`."""

    def __init__(self, iterator: Iterator[Any], fetch: Callable[[Iterator[Any]], Any]) -> None:
        self._iterator: Any = iterator
        self._fetch = fetch

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        return self._fetch(self._iterator)

    def __len__(self) -> int:
        return len(self._iterator)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._iterator, name)
