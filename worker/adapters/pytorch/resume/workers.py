"""Lets the worker processes of a DataLoader (`num_workers`) continue their random numbers after a restart.

Each worker has its own global random number generators, and attaches their state to every batch. The loader remembers
the state that came with the last batch from each worker. After a restart, each worker begins with that state. No seed
is changed, so a job has the same data augmentation with and without this module.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.resume.random_state import (
    host_random_state,
    random_state_kept,
    random_state_of,
    set_host_random_state,
)
from paramserver.worker.tracking import State, Stateful

log = logging.getLogger("paramserver")

_set_class = vars(object)["__class__"].__set__  # Accelerate's loaders replace `__class__` with a property.
_LOADER: Any = DataLoader
_SAMPLES = 64
_INTERCEPTED = "_paramserver_intercepted"


def intercept(loader: Any, iterate: Callable[[], Iterator[Any]]) -> Callable[[], None]:
    """Make `iter(loader)` call `iterate`, and return the function that undoes this. Raises TypeError for a built-in."""
    kind: Any = type(loader)

    def __iter__(self: Any) -> Iterator[Any]:  # A copy of the loader has the same class.
        return iterate() if self is loader else kind.__iter__(self)

    # Python looks up `__iter__` on the class, so the loader needs a subclass of its own.
    names = {"__iter__": __iter__, "__module__": kind.__module__, "__slots__": (), _INTERCEPTED: True}
    _set_class(loader, type(kind)(kind.__name__, (kind,), names))
    return lambda: _set_class(loader, kind)


def is_torchdata(loader: Any) -> bool:
    return any(kind.__name__ == "StatefulDataLoader" for kind in type(loader).__mro__)


@contextlib.contextmanager
def _seeding_from(loader: Any, state: torch.Tensor | None) -> Iterator[None]:
    """Make the workers that start in this context take their seed from `state`, instead of drawing a new one."""
    before = loader.generator
    if state is not None:
        loader.generator = torch.Generator().set_state(state)
    try:
        yield
    finally:
        loader.generator = before


class Workers:
    """Follows the workers of one DataLoader, which the script may read through a wrapper."""

    def __init__(self, loader: Any, *, looks_ahead: bool) -> None:
        """`looks_ahead` is True if the wrapper seeks, although it has read one batch more than the script."""
        self._loader, self._kind, self._looks_ahead = loader, type(loader), looks_ahead
        plain = next(kind for kind in self._kind.__mro__ if "__iter__" in vars(kind)).__name__.removeprefix("Stateful")
        needed = loader.num_workers and (loader.persistent_workers or is_torchdata(loader))
        self._reports = bool(needed and plain == "DataLoader")
        self.states: dict[int, dict[str, bytes]] = {}
        """The compressed state of each generator, by worker index and generator name. Unused ones are omitted."""
        self._seed: torch.Tensor | None = None
        """The state of the generator from which the running persistent workers drew their seed."""
        self._copied: dict[str, int] = {}
        """Checksums of the data set's attributes when the persistent workers received their copy of it."""
        self.abandoned = False
        """Whether persistent workers have used random numbers for batches that the script never received."""
        self.before_last: dict[str, Any] = {}
        """With `looks_ahead`, the workers' states and the main process's random state before the last batch."""
        self.next_random: Mapping[str, Any] | None = None
        """The random state with which the next batch is loaded, or None."""
        self._silent = self._reports and loader.persistent_workers and not internals.starts_workers_once(loader)
        """Whether the running workers have started too early to report their states."""
        if self._silent:
            self._seed = torch.Generator().get_state()  # They are already running, so a restart draws no seed either.
        self._exhausted, self._restored, self._fetched = True, False, 0
        self._iterators: weakref.WeakSet[Any] = weakref.WeakSet()
        self._undo = intercept(loader, self._iterate) if self._reports or looks_ahead else lambda: None

    def close(self) -> None:
        self._undo()
        if self._reports:  # They would keep attaching their states, and each would block the garbage collector.
            internals.stop_workers(self._loader, *self._iterators)

    def get(self) -> dict[str, Any]:
        state = {"workers": dict(self.states), "seed": self._seed, "copied": self._copied}
        return state | {"abandoned": self.abandoned, "silent": self._silent}

    def between_passes(self) -> dict[str, Any]:
        """Return the state with which the next pass begins. The script must not continue the current one."""
        if not self._loader.persistent_workers:
            return {}
        if self._reports and not self._exhausted and not is_torchdata(self._loader):
            # The workers have used random numbers for the batches that they have loaded in advance.
            for batch in internals.loaded_batches(self._loader):
                self._unpacked(batch)
            self._exhausted = True
        complete = self._exhausted or self._fetched == self._length()
        return self.get() | {"stale": not complete and any(self.states.values())}

    def _length(self) -> int | None:
        return len(self._loader) if hasattr(self._loader.dataset, "__len__") else None

    def set(self, state: Mapping[str, Any], *, within_pass: bool) -> None:
        """Replace the running workers with ones that begin with this state."""
        if self._reports:
            internals.stop_workers(self._loader)
        self._silent = False
        if state.get("stale") or (state.get("silent") and self._augments()):
            cause = "left a pass early" if state.get("stale") else "started before the loader was passed"
            log.warning("the persistent workers of a loader %s, so they augment differently after this restart", cause)
        self.states, self._seed = dict(state.get("workers", {})), state.get("seed")
        self._copied = state.get("copied", {})
        self.abandoned, self._exhausted, self._restored = state.get("abandoned", False), True, within_pass

    def _augments(self) -> bool:
        """Return whether loading a sample draws random numbers."""
        dataset = self._loader.dataset
        with random_state_kept():
            before = _generators()
            next(iter(dataset), None) if isinstance(dataset, IterableDataset) else dataset[0]
            return _generators() != before

    @contextlib.contextmanager
    def starting(self) -> Iterator[None]:
        """Make the workers that start in this context restore their states, and report them with each batch."""
        loader = self._loader
        if not self._reports or isinstance(getattr(loader.collate_fn, "__self__", None), _Worker):
            yield
            return
        if not (loader.persistent_workers or self._restored):
            self.states = {}
        seed = self._seed if loader.persistent_workers else None
        if loader.persistent_workers and seed is None:
            self._seed = (loader.generator or torch.default_generator).get_state()
        if internals.starts_workers_once(loader):
            self._compare_copy()
        worker = _Worker(loader.worker_init_fn, loader.collate_fn, self.states)
        loader.worker_init_fn, loader.collate_fn = worker.start, worker.report
        try:
            with _seeding_from(loader, seed):
                yield
        finally:
            loader.worker_init_fn, loader.collate_fn = worker.init, worker.collate

    def _compare_copy(self) -> None:
        """Persistent workers never see a change to their data set, but those that start after a restart do."""
        now = _checksums(self._loader.dataset)
        if changed := [name for name, one in now.items() if self._copied.get(name, one) != one]:
            message = "the script has changed dataset.%s, which the persistent workers of its loader see only after "
            log.warning(message + "this restart; use persistent_workers=False", changed[0])
        self._copied = now

    def _iterate(self) -> Iterator[Any]:
        self.abandoned |= self._loader.persistent_workers and not self._exhausted
        with self.starting():
            iterator = self._kind.__iter__(self._loader)
        self._exhausted, self._restored, self._fetched = False, False, 0
        if self._reports:
            self._iterators.add(iterator)
        return _Batches(self, iterator)

    def fetch(self, iterator: Iterator[Any]) -> Any:
        state, self.next_random = self.next_random, None
        with random_state_of(state):
            if self._looks_ahead:
                self.before_last = {"workers": dict(self.states), "next": host_random_state()}
            try:
                batch = next(iterator)
            except StopIteration:
                self._exhausted = True
                raise
        self._fetched += 1
        return self._unpacked(batch)

    def _unpacked(self, batch: Any) -> Any:
        if isinstance(batch, _Report):
            batch, worker, self.states[worker] = batch
        return batch


class _Batches:
    def __init__(self, workers: Workers, iterator: Any) -> None:
        self._workers, self._iterator = workers, iterator

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        return self._workers.fetch(self._iterator)

    def __len__(self) -> int:
        return len(self._iterator)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._iterator, name)


class _Report(NamedTuple):
    batch: Any
    worker: int
    states: dict[str, bytes]


class _Worker:
    """Wraps a loader's `worker_init_fn` and `collate_fn`. Each worker process gets its own copy of this object."""

    def __init__(self, init: Callable[[int], None] | None, collate: Callable[[Any], Any], states: Any) -> None:
        self.init, self.collate, self._states = init, collate, dict(states)
        self._seeded: dict[str, bytes] = {}

    def start(self, index: int) -> None:
        if self.init is not None:
            self.init(index)
        self._seeded = _generators()
        stored = self._states.get(index, {})
        set_host_random_state({name: plain_data.loads(zlib.decompress(one)) for name, one in stored.items()})

    def report(self, samples: Any) -> _Report:
        batch = self.collate(samples)
        used = {name: zlib.compress(one, 1) for name, one in _generators().items() if one != self._seeded[name]}
        worker = torch.utils.data.get_worker_info()
        assert worker is not None
        return _Report(batch, worker.id, used)


def _checksums(dataset: Any) -> dict[str, int]:
    """Sample the public attributes that consist of numbers, such as an epoch or an order of the samples."""
    found = {}
    for name, value in () if isinstance(dataset, IterableDataset) else getattr(dataset, "__dict__", {}).items():
        if isinstance(value, np.ndarray | torch.Tensor):
            is_order = value.ndim == 1 and "int" in str(value.dtype) and not getattr(value, "is_shared", bool)()
            value = value[:_SAMPLES].tolist() if is_order else None
        numbers = value[:_SAMPLES] if isinstance(value, list) else [value]
        if not name.startswith("_") and all(type(one) in (int, float) for one in numbers):
            found[name] = zlib.crc32(repr(numbers).encode())
    return found


def _generators() -> dict[str, bytes]:
    return {name: plain_data.dumps(state, name, sys.maxsize) for name, state in host_random_state().items()}


class OtherWorkers(Stateful):
    """The persistent workers of the loaders that the script has not passed, such as a validation loader.

    Only the pass that starts them draws a seed from the global generator. After a restart, they start again, and must
    not draw a second one. This class wraps `DataLoader.__iter__` until it is closed.
    """

    per_rank = True
    _open: ClassVar[list[OtherWorkers]] = []
    _original = DataLoader.__iter__

    def __init__(self) -> None:
        self._seeds: dict[str, list[torch.Tensor]] = {}
        """For each kind of loader, the generator's state at its first two starts."""
        self._waiting: dict[str, torch.Tensor] = {}
        if not self._open:
            OtherWorkers._original, _LOADER.__iter__ = _LOADER.__iter__, _iterate_other
        self._open.append(self)

    def close(self) -> None:
        self._open.remove(self)
        if not self._open and DataLoader.__iter__ is _iterate_other:
            _LOADER.__iter__ = OtherWorkers._original

    def get(self) -> State:
        return State(None, self._seeds)

    def set(self, state: State) -> None:
        # A loader that has started twice is created again for each use, and draws a seed each time.
        self._seeds, self._waiting = state.facts, {key: one[0] for key, one in state.facts.items() if len(one) == 1}

    def start(self, loader: Any) -> Any:
        size = len(loader.dataset) if hasattr(loader.dataset, "__len__") else None
        key = f"{type(loader.dataset).__name__} {size} {loader.batch_size} {loader.num_workers}"
        if (seed := self._waiting.pop(key, None)) is None:
            state = (loader.generator or torch.default_generator).get_state()
            self._seeds = self._seeds | {key: [*self._seeds.get(key, ()), state][:2]}
        with _seeding_from(loader, seed):
            return OtherWorkers._original(loader)


def _iterate_other(loader: Any) -> Any:
    if OtherWorkers._open and internals.starts_workers_once(loader) and not hasattr(type(loader), _INTERCEPTED):
        return OtherWorkers._open[-1].start(loader)
    return OtherWorkers._original(loader)
