"""Records a DataLoader's position, and returns to it after a restart (J5 exact-resume).

A *pass* is one iteration over a loader. torchdata's `StatefulDataLoader` can seek within a pass. Any other loader
repeats the pass from the same random state, and the batches that were already used are discarded.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.resume.random_state import (
    host_random_state,
    random_state_kept,
    set_host_random_state,
)
from paramserver.worker.adapters.pytorch.resume.stateful import reporting_workers
from paramserver.worker.adapters.pytorch.run.objects import RunObject, State
from paramserver.worker.errors import FailedPrecondition

log = logging.getLogger("paramserver")

_set_class = vars(object)["__class__"].__set__  # Accelerate's loaders replace `__class__` with a property.


class Pass:
    """The iterator that the script receives from a run's loader."""

    def __init__(self, owner: LoaderState) -> None:
        self._owner = owner
        self.iterator: Iterator[Any] | None = None
        self.position = 0
        self.finished = False
        self.origin: dict[str, Any] = {}
        """The epoch and the random states that determine the batches of this pass."""

    def __iter__(self) -> Pass:
        return self

    def __next__(self) -> Any:
        return self._owner.fetch(self)

    def __len__(self) -> int:
        return len(self._owner.loader)


class LoaderState(RunObject):
    def __init__(self, name: str, loader: Any) -> None:
        self.name, self.loader, self._kind = name, loader, type(loader)
        self.before_fetch: Callable[[LoaderState, Pass], None] = lambda *_: None
        self.pending: dict[str, Any] | None = None
        """The stored pass that the next fetch continues."""
        self._base = getattr(loader, "base_dataloader", loader)  # Accelerate wraps a DataLoader.
        self._seeks = any(kind.__name__ == "StatefulDataLoader" for kind in self._kind.__mro__)
        self._current: Callable[[], Pass | None] = lambda: None
        self._workers: dict[int, dict[str, bytes]] = {}
        self._reporting: weakref.WeakSet[Any] = weakref.WeakSet()
        """The iterators whose workers attach their random state to batches."""
        self.passes = 0
        self.fetches = 0
        # Python looks up `__iter__` on the class, so the loader needs a subclass of its own.
        methods = {"__iter__": lambda _: self._iterate(), "__module__": self._kind.__module__}
        _set_class(loader, type(self._kind.__name__, (self._kind,), methods))

    def close(self) -> None:
        _set_class(self.loader, self._kind)
        if self._seeks and self.loader.num_workers:
            # Left to the garbage collector, each worker would block an arbitrary thread for five seconds.
            internals.stop_workers(self.loader, *self._reporting)
            self.loader.load_state_dict({})  # This discards the iterator.

    @property
    def length(self) -> int | None:
        try:
            return len(self.loader)
        except TypeError:
            return None

    @property
    def within_pass(self) -> bool:
        return (batches := self._current()) is not None and not batches.finished

    def _sources(self) -> list[Any]:
        """Return the loader, its data set and its nested samplers."""
        found = [self._base]
        for one in found:
            inner = (vars(one).get(key) for key in ("batch_sampler", "sampler") if hasattr(one, "__dict__"))
            found += [sampler for sampler in inner if sampler is not None]
        return [*found, self._base.dataset]

    def _epoch(self) -> int | None:
        return next((one.epoch for one in self._sources() if isinstance(getattr(one, "epoch", None), int)), None)

    def _generators(self) -> dict[int, torch.Generator]:
        found = {at: getattr(one, "generator", None) for at, one in enumerate(self._sources())}
        return {at: one for at, one in found.items() if isinstance(one, torch.Generator)}

    def _shuffling(self) -> dict[str, Any]:
        """Return the state that the loader carries from one pass to the next."""
        states = {at: one.get_state() for at, one in self._generators().items()}
        return {"generators": states, "iteration": getattr(self.loader, "iteration", None)}

    def _set_shuffling(self, state: Mapping[str, Any]) -> None:
        for at, generator in self._generators().items():
            if at in state["generators"]:
                generator.set_state(state["generators"][at])
        if state["iteration"] is not None:
            self.loader.iteration = state["iteration"]

    def _iterator(self) -> Iterator[Any]:
        reports = self._seeks and self.loader.num_workers
        with reporting_workers(self.loader, self._workers) if reports else contextlib.nullcontext():
            iterator = self._kind.__iter__(self.loader)
        if reports:
            self._reporting.add(iterator)
        return iterator

    def _iterate(self) -> Pass:
        batches = Pass(self)
        if self.pending is None:
            self._begin(batches)
        return batches

    def _begin(self, batches: Pass) -> None:
        self.passes += 1
        self._workers = self._workers if self._base.persistent_workers else {}
        batches.origin = {"epoch": self._epoch(), "shuffling": self._shuffling(), "created": host_random_state()}
        batches.iterator, self._current = self._iterator(), weakref.ref(batches)

    def fetch(self, batches: Pass) -> Any:
        self.before_fetch(self, batches)
        if self.pending is not None:
            self._resume(batches)
        elif batches.iterator is None:
            self._begin(batches)
        assert batches.iterator is not None
        self._current = weakref.ref(batches)
        if not batches.position:  # A RandomSampler draws its seed in the first fetch.
            batches.origin["first"] = host_random_state()
        elif self._base is not self.loader:  # Accelerate loads one batch ahead.
            batches.origin["last"] = host_random_state()
        try:
            batch = next(batches.iterator)
        except StopIteration:
            batches.finished = True
            raise
        if self._seeks and self.loader.num_workers:
            batch, worker, self._workers[worker] = batch
        batches.position += 1
        self.fetches += 1
        return batch

    def templates(self, stored: Mapping[str, Any]) -> Mapping[str, torch.Tensor]:
        return {}

    def get(self) -> State:
        batches, unfinished = self._current(), self.pending
        if unfinished is None and batches is not None and not batches.finished:
            own = self.loader.state_dict() if self._seeks and batches.position else None
            unfinished = {"position": batches.position, "origin": batches.origin, "state": own}
        facts = {"pass": unfinished, "passes": self.passes, "shuffling": self._shuffling(), "workers": self._workers}
        if self._seeks and self.loader.persistent_workers and self.passes and not unfinished:
            facts["ended"] = self.loader.state_dict()
        values = {"batches": unfinished["position"] if unfinished else 0}
        return State((unfinished or {}).get("state") or values, facts | {"length": self.length})

    def difference(self, stored: Mapping[str, Any]) -> str | None:
        if stored["facts"]["pass"] and (before := stored["facts"]["length"]) != self.length:
            return f"it had {before} batches per epoch, but now has {self.length}"
        return None

    def set(self, state: State) -> None:
        facts = state.facts
        self.pending, self.passes, self._workers = facts["pass"], facts["passes"], facts["workers"]
        # Start persistent workers now, because only the pass that starts them draws a seed for them.
        with random_state_kept():
            if "ended" in facts:
                self.loader.load_state_dict(facts["ended"] | {"_iterator_finished": True})
                with reporting_workers(self.loader, self._workers):
                    self.loader.state_dict()  # This creates the iterator.
            elif self._base.persistent_workers and not self._seeks and self.passes > bool(self.pending):
                log.warning("%s: with persistent_workers, random augmentation differs after a restart", self.name)
                self._iterator() if self._base is self.loader else iter(self._base)
        self._set_shuffling(facts["shuffling"])

    def _resume(self, batches: Pass) -> None:
        assert self.pending is not None
        stored, self.pending = self.pending, None
        position, origin, epoch = stored["position"], stored["origin"], self._epoch()
        if self._base is self.loader and epoch != origin["epoch"]:
            if position == self.length and epoch == (origin["epoch"] or 0) + 1:
                batches.position = 0
                self._begin(batches)
                return
            raise FailedPrecondition(
                f"{self.name} resumes in epoch {origin['epoch']}, but the script has set epoch {epoch}",
                "use `for epoch in run.epochs(n)`, or compute the first epoch from run.step",
            )
        batches.position, batches.origin, batches.iterator = position, origin, self._replay(stored)

    def _replay(self, stored: Mapping[str, Any]) -> Iterator[Any]:
        position, origin, now = stored["position"], stored["origin"], self._shuffling()
        with random_state_kept():
            self._set_shuffling(origin["shuffling"])
            set_host_random_state(origin["created"])
            if stored["state"] is not None:
                self.loader.load_state_dict(stored["state"])
                iterator = self._iterator()
                self._set_shuffling(now)
                return iterator
            with self._without_loading(position - 2) as skipped:
                iterator = self._iterator()
                set_host_random_state(origin.get("first", {}))
                for index in range(skipped, position):
                    if index == position - 1:
                        set_host_random_state(origin.get("last", {}))
                    if next(iterator, self) is self:
                        cause = f"{self.name} resumes after {position} batches, but now has only {index}"
                        raise FailedPrecondition(cause, "resume with the same data, or give the run another name")
        return iterator

    @contextlib.contextmanager
    def _without_loading(self, count: int) -> Iterator[int]:
        """Make the next pass skip the indices of `count` batches if possible, and yield the number that it skips.

        Worker processes must load every batch again, because their random state depends on the earlier batches.
        """
        base, sampler = self._base, self._base.batch_sampler
        indexed = sampler is not None and not isinstance(base.dataset, torch.utils.data.IterableDataset)
        if count <= 0 or base.num_workers or not indexed or self._kind.__name__ == "DataLoaderDispatcher":
            yield 0
            return
        vars(base)["batch_sampler"] = _Skipping(sampler, count)
        try:
            yield count
        finally:
            vars(base)["batch_sampler"] = sampler


class _Skipping:
    """A batch sampler without its first batches."""

    def __init__(self, sampler: Any, count: int) -> None:
        self._wrapped, self._count = sampler, count

    def __iter__(self) -> Iterator[Any]:
        return itertools.islice(self._wrapped, self._count, None)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)
