"""Records a data loader's position, and returns to it after a restart (J5 exact-resume).

A *pass* is one iteration over a loader. A loader or stream whose state dict contains its position *seeks*. Any other
loader *replays*: it repeats the pass from its *origin*, which is the state of its sources and of the random generators
when the pass began, and discards the batches that were already used.
"""

from __future__ import annotations

import contextlib
import copy
import gc
import itertools
import logging
import sys
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

from paramserver.common.checksum import digest
from paramserver.errors import FailedPrecondition
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.resume.random_state import (
    host_random_state,
    random_state,
    random_state_kept,
    random_state_of,
    set_random_state,
)
from paramserver.worker.adapters.pytorch.resume.records import LoaderRecord, Origin, PassRecord
from paramserver.worker.adapters.pytorch.resume.snapshot import digests_of
from paramserver.worker.adapters.pytorch.resume.sources import Sources, is_askable, is_hugging_face
from paramserver.worker.adapters.pytorch.resume.workers import Workers, intercept, is_torchdata
from paramserver.worker.tracking import Encoder, State, Stateful, restore, tensors_in

log = logging.getLogger("paramserver")

REPLAY_MAX = 10_000
"""Up to this many batches, a stream replays if seeking would lose its shuffle buffer. See also `keeps_buffer`."""


def base_loader(loader: Any) -> Any:
    """Return the DataLoader that `loader` is or wraps, as Accelerate's loaders and prefetchers do, or None."""
    if issubclass(type(loader), DataLoader) and "base_dataloader" not in vars(loader):
        return loader
    inner = [one for one in getattr(loader, "__dict__", {}).values() if isinstance(one, DataLoader)]
    return base_loader(inner[0]) if len(inner) == 1 else None


class Pass:
    """The iterator that the script receives from a tracked loader."""

    def __init__(self, owner: LoaderState) -> None:
        self.iterator: Iterator[Any] | None = None
        self._owner = owner
        self.position = 0
        self.finished = self.is_peek = False
        self.origin: Origin = {}
        self.first_state = b""
        """The digest of the loader's own state after the first batch."""
        self.may_cycle = False
        self.cycle: list[Any] | None = None
        """If `itertools.cycle` reads this pass, its batches. The pass repeats them itself, so that it can count."""
        self.cycle_digest = b""

    def __iter__(self) -> Pass:
        return self

    def __next__(self) -> Any:
        return self._owner.fetch(self)

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        return len(self._owner.target)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("iterator"), name)


class LoaderState(Stateful):
    """Tracks a DataLoader, or any other object that is iterated once per pass."""

    def __init__(self, name: str, loader: Any, *, brief: bool = False) -> None:
        """Intercept the loader's passes. With `brief`, omit what is too large to store with every step.

        Raises TypeError for a built-in type.
        """
        self.name, self.target, self._brief = name, loader, brief
        self.before_fetch: Callable[[LoaderState, Pass], None] = lambda *_: None
        self.after_fetch: Callable[[LoaderState, Any], None] = lambda *_: None
        self.pending: PassRecord | None = None
        """The stored pass that the next fetch continues."""
        self.peeks = 0
        """The number of ordinary passes that begin before the pending one."""
        self.passes = self.fetches = 0
        self.reads_ahead = False
        """Whether the reader holds one batch that the script has not used. `get` then describes the fetch before."""
        self.keeps_buffer = False
        """Whether a stream replays any number of batches, if seeking would lose its shuffle buffer."""
        self.base = base = base_loader(loader)
        self.accelerated = hasattr(loader, "base_dataloader")
        self.checks_epoch = not self.accelerated
        self._asks = is_askable(base if self.accelerated else loader)
        self._torchdata = self._asks and (self.accelerated or loader is base) and is_torchdata(base)
        streams = loader is base and isinstance(base.dataset, IterableDataset) and not base.num_workers
        keeper = loader if self._asks else base.dataset if streams and is_askable(base.dataset) else None
        self._keeper: Any = keeper
        """The object whose state dict may contain the position."""
        self.sources = Sources(loader, base, asks=self._asks, torchdata=self._torchdata, sequences=not brief)
        self.workers = None if base is None else Workers(base, looks_ahead=self.accelerated and self._asks)
        self.setup = self._geometry()
        """The length, the batch size and the number of ranks at the start."""
        self._current: Callable[[], Pass | None] = lambda: None
        self._stored: State | None = None
        """The restored state, until the loader is used."""
        self._behind: State | None = None
        self._resumed = False
        self._kind = type(loader)
        self._undo = intercept(loader, self._iterate)

    def close(self) -> None:
        self._undo()
        if self.workers is not None:
            self.workers.close()

    @property
    def length(self) -> int | None:
        try:
            return len(self.target)
        except TypeError:
            return None

    @property
    def open_pass(self) -> Pass | None:
        return batches if (batches := self._current()) is not None and not batches.finished else None

    @property
    def _prefetches_rows(self) -> bool:
        """Whether `prefetch_rows` has made the DataLoader's own iterator read one batch ahead."""
        return self.base is not None and "_get_iterator" in vars(self.base)

    @property
    def _keeps_loaded_state(self) -> bool:
        """A Hugging Face stream in a persistent worker would begin every later pass at a loaded position."""
        return self.base is not None and self.base.persistent_workers and is_hugging_face(self.base.dataset)

    def _geometry(self) -> dict[str, Any]:
        sizes = (getattr(one, "batch_size", None) for one in self.sources.all)
        ranks = dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1
        return {"length": self.length, "batch": next((one for one in sizes if type(one) is int), None), "ranks": ranks}

    # --- passes

    def _iterate(self) -> Pass:
        batches = Pass(self)
        batches.may_cycle = "cycle" in sys._getframe(2).f_code.co_names
        if self.pending is not None and self.peeks:
            self.peeks, batches.is_peek = self.peeks - 1, True
            batches.iterator = self._kind.__iter__(self.target)
        elif self.pending is None:
            self._begin(batches)
        return batches

    def _begin(self, batches: Pass) -> None:
        if self._stored is not None:
            self._end_stored_pass(self._stored.facts)
        if self._resumed:
            self.sources.forget_positions()
        self.passes += 1
        origin: Any = {"epoch": self.sources.epoch, "shuffling": self.sources.get(streams=True), "own": self._carried()}
        batches.origin = (
            origin | (self.workers.between_passes() if self.workers else {}) | {"created": host_random_state()}
        )
        batches.iterator, self._current = self._kind.__iter__(self.target), weakref.ref(batches)

    def _carried(self) -> Any:
        """Return the loader's own state between two passes."""
        return self._own() if self._asks and not self._torchdata and not is_hugging_face(self.target) else None

    def _own(self) -> Any:
        state = self._keeper.state_dict()
        return state if self._torchdata else copy.deepcopy(Encoder(self.name).encode(state))

    def _load(self, state: Any) -> None:
        self._keeper.load_state_dict(state if self._torchdata else restore(None, copy.deepcopy(state), ()))

    def _own_digest(self) -> bytes:
        return digest([plain_data.dumps(self._own(), self.name, sys.maxsize)])

    def fetch(self, batches: Pass) -> Any:
        if batches.is_peek:
            return next(batches.iterator)  # type: ignore[arg-type]
        self.before_fetch(self, batches)
        if batches.may_cycle:
            held = any(type(one) is itertools.cycle for one in gc.get_referrers(batches))
            batches.may_cycle, batches.cycle = False, [] if held else None
        state = None
        if self.pending is not None:
            state = self._resume(batches)
        elif batches.iterator is None:
            self._begin(batches)
        self._current = weakref.ref(batches)
        with random_state_of(state):
            if self.reads_ahead:
                self._behind = self._describe(next=random_state())
            batch = self._next(batches)
        batches.position += 1
        self.fetches += 1
        if batches.position == 1 and self._keeper is not None and not self._torchdata:
            batches.first_state = self._own_digest()
        self.after_fetch(self, batch)
        return batch

    def _next(self, batches: Pass) -> Any:
        # A wrapper may load one batch ahead, and may augment it on the GPU.
        state = host_random_state if self.accelerated or self.target is self.base else random_state
        if not batches.position:  # A RandomSampler draws its seed in the first fetch.
            batches.origin |= {"first": state(), "fetching": self.sources.get()}
        elif (self.target is not self.base or self._prefetches_rows) and not self.reads_ahead:
            batches.origin["last"] = state()
        try:
            return self._read(batches)
        except StopIteration:
            batches.finished = True
            raise

    def _read(self, batches: Pass) -> Any:
        assert batches.iterator is not None
        try:
            batch = next(batches.iterator)
        except StopIteration:
            if batches.cycle:
                return batches.cycle[batches.position % len(batches.cycle)]
            raise
        if batches.cycle is not None:
            batches.cycle.append(batch)
            parts = digests_of(list(tensors_in(batch).values()))
            batches.cycle_digest = digest([batches.cycle_digest, *map(str.encode, parts)])
        return batch

    # --- storing

    def get(self) -> State:
        if self._stored is not None:
            return self._stored
        return self._behind if self.reads_ahead and self._behind is not None else self._describe()

    def between_passes(self) -> State:
        """Return the state for a script that leaves the current pass."""
        self._current, self._behind = lambda: None, None
        return self.get()

    def _describe(self, **more: Any) -> State:
        batches, unfinished, own = self.open_pass, None, None
        workers = (
            {} if self.workers is None else self.workers.between_passes() if batches is None else self.workers.get()
        )
        facts = workers | {"passes": self.passes, "setup": self.setup}
        if batches is not None:
            own = self._own() if self._seeks(batches) else None
            origin = {"epoch": batches.origin["epoch"]} if self._brief and self._torchdata and own else batches.origin
            unfinished = {"position": batches.position, "origin": dict(origin), "state": own, **more}
            unfinished |= {"epoch": self.sources.epoch, "cycle": batches.cycle_digest}
            if own is not None and self.accelerated and self.workers and batches.position:
                facts["workers"], unfinished["inner"] = map(self.workers.before_last.get, ("workers", "next"))
        elif (
            self._torchdata
            and self.passes
            and not self._keeps_loaded_state
            and (self.base.persistent_workers or self.sources.have_state_dicts)
        ):
            facts["ended"] = self.base.state_dict()
        elif self.passes:
            facts["own"] = self._carried()
        facts |= {"pass": unfinished, "shuffling": self.sources.get(streams=batches is None, tables=True)}
        return State(own or {"batches": batches.position if batches else 0}, facts | {"length": self.length})

    def _seeks(self, batches: Pass) -> bool:
        if self._keeper is None or batches.cycle is not None or (self.accelerated and not batches.position):
            return False
        if (self.sources.forget_buffer and batches.position <= REPLAY_MAX) or self._keeps_loaded_state:
            return False
        if self._torchdata:  # Accelerate's state at the last batch is that of the next pass.
            return self.sources.torchdata_seeks and not getattr(self.target, "end_of_dataloader", False)
        if self._prefetches_rows and not self._asks:  # The stream is one batch ahead.
            return False
        # Check that the state dict contains a position: it has then changed since the first batch.
        return batches.position > 1 and self._own_digest() != batches.first_state

    # --- restoring

    def set(self, state: State) -> None:
        """Restore the sources. The loader itself is restored when the script uses it."""
        facts, self._stored, self._resumed, self._behind = state.facts, state, True, None
        self.pending, self.passes, self._current = facts["pass"], facts["passes"], lambda: None
        self.sources.set(facts["shuffling"], streams=self.pending is None)

    def abandon(self) -> None:
        """Begin a new pass instead of the pending one."""
        self.pending = None

    def repeat_last(self, count: int) -> None:
        """Let the pending pass yield its last `count` batches again. It can then no longer seek."""
        if self.pending is not None and count:
            self.pending |= {"position": max(0, self.pending["position"] - count), "state": None, "cycle": b""}

    def _end_stored_pass(self, facts: LoaderRecord) -> None:
        self._stored = None
        if self.workers is not None and self.passes:
            self.workers.set(self._with_seed(facts, started=True), within_pass=False)
        if self._torchdata and self.passes:
            self.base.load_state_dict({})  # This discards the iterator that Accelerate creates in advance.
        if facts.get("own") is not None:
            self._load(facts["own"])
        elif "ended" in facts and self.workers is not None:
            self.base.load_state_dict(facts["ended"] | {"_iterator_finished": True})
            with random_state_kept(), self.workers.starting():
                now = self.sources.get()
                self.base.state_dict()  # This creates the iterator, and lets it restore the sources.
                self._restore_sources(now, facts)
        if self.passes:
            self.sources.leave_pass()

    def _restore_sources(self, now: Mapping[str, Any], facts: Mapping[str, Any]) -> None:
        """Undo the draws of a new iterator. Records from before 0.6.0 leave some generators to the loader's state."""
        self.sources.set(now if "random" in facts["shuffling"] else facts["shuffling"])

    def _with_seed(self, workers: Mapping[str, Any], *, started: bool) -> Mapping[str, Any]:
        """Records of 0.5.0 lack the seed of an ordinary loader's persistent workers."""
        if not started or not self.base.persistent_workers or self._torchdata or "seed" in workers:
            return workers
        log.warning("%s: with persistent_workers, random augmentation differs after this restart", self.name)
        return {"seed": torch.Generator().get_state()}

    def _resume(self, batches: Pass) -> Mapping[str, Any] | None:
        """Continue the pending pass. Return the random state for its next fetch, if that is not the current one."""
        assert self.pending is not None
        assert self._stored is not None
        stored, facts, epoch = self.pending, self._stored.facts, self.sources.epoch
        position, origin = stored["position"], stored["origin"]
        if self.checks_epoch and epoch not in (origin["epoch"], stored.get("epoch", origin["epoch"])):
            if position != self.length or epoch != (origin["epoch"] or 0) + 1:
                raise FailedPrecondition(
                    f"{self.name} resumes in epoch {origin['epoch']}, but the script has set epoch {epoch}",
                    self._EPOCH_HINT,
                )
            self.pending, batches.position = None, 0
            self._begin(batches)
            return None
        self.pending, self._stored, batches.origin = None, None, origin.copy()
        now = self.sources.get(tables=True)
        with random_state_kept():
            self.sources.forget_positions()
            if stored["state"] is None:
                self._replay(batches, stored, now)
            elif self.sources.forget_buffer and self.keeps_buffer:
                message = "%s reads %d batches again to refill its shuffle buffer; exact_resume=False skips its samples"
                log.warning(message, self.name, position)
                self._replay(batches, stored, now)
            else:
                self._seek(batches, stored, facts, now)
        batches.position = position
        if position or stored["state"] is not None:
            self._restore_sources(now, facts)
        return stored.get("next")

    _EPOCH_HINT = "use `for epoch in run.epochs(n)`, or compute the first epoch from run.step"

    def _seek(self, batches: Pass, stored: PassRecord, facts: LoaderRecord, now: Any) -> None:
        origin = stored["origin"]
        if "shuffling" in origin:
            self.sources.rewind({**origin["shuffling"], "states": {}}, now)
        set_random_state(origin.get("created", {}))
        if self.workers is not None:
            dataset = self.base.dataset  # torchdata's workers replay a stream that has no state.
            replays = (
                isinstance(dataset, IterableDataset) and not is_askable(dataset) and not hasattr(dataset, "__next__")
            )
            self.workers.set({**facts, "workers": origin.get("workers", {})} if replays else facts, within_pass=True)
            self.workers.next_random = stored.get("inner")
        if self.sources.forget_buffer:
            message = "the state of %s lacks its stream's shuffle buffer, so this restart skips the samples in it"
            log.warning(message, self.name)
        self._load(stored["state"])
        if self.accelerated and self.workers is not None:
            with self.workers.starting():
                self.base.state_dict()  # Accelerate would create the iterator in the next fetch, and draw a seed.
        iterator = self._kind.__iter__(self.target)
        batches.iterator = iterator if self._torchdata or self.base is not self.target else _seeded(self, iterator)

    def _replay(self, batches: Pass, stored: PassRecord, now: Mapping[str, Any]) -> None:
        position, origin = stored["position"], stored["origin"]
        self.sources.rewind(origin["shuffling"], now)
        # Accelerate creates the first iterator of torchdata's loader in advance, also after a restart.
        in_advance = self.accelerated and self._torchdata and self.passes == 1
        if self.workers is not None and not in_advance:
            started = self.passes > 1 and "fetching" not in origin and position > 0 and "adapted" not in stored
            self.workers.set(self._with_seed(origin, started=started), within_pass=False)
        if self._torchdata and not in_advance:
            self.base.load_state_dict({})
        if origin.get("own") is not None:
            self._load(origin["own"])
        if self.passes > 1:
            self.sources.leave_pass()
        skips = (
            batches.cycle is None
            and not self.sources.have_state_dicts
            and self._torchdata == self._asks
            and not in_advance
        )
        with self._without_loading(position - 2 if skips else 0) as skipped:
            set_random_state(origin["created"])
            batches.iterator = self._kind.__iter__(self.target)
            set_random_state(origin.get("first", {}))
            self.sources.set(origin.get("fetching", {}))
            for batches.position in range(skipped, position):
                if batches.position == position - 1:
                    set_random_state(origin.get("last", {}))
                try:
                    self._read(batches)
                except StopIteration:
                    if "adapted" in stored:
                        return
                    cause = f"{self.name} resumes after {position} batches, but now has only {batches.position}"
                    raise FailedPrecondition(cause, "resume with the same data, or use another name") from None
                if not batches.position and self._keeper is not None and not self._torchdata:
                    batches.first_state = self._own_digest()
        if stored.get("cycle") and stored["cycle"] != batches.cycle_digest:
            log.warning("itertools.cycle repeats the first batches of %s, which differ after this restart", self.name)

    @contextlib.contextmanager
    def _without_loading(self, count: int) -> Iterator[int]:
        """Make the next pass skip the indices of `count` batches if possible, and yield the number that it skips.

        Worker processes must load every batch again, because their random state depends on the earlier batches.
        """
        base = self.base
        plain = (self.target is base or self.accelerated) and self._kind.__name__ != "DataLoaderDispatcher"
        indexed = plain and base.batch_sampler is not None and not isinstance(base.dataset, IterableDataset)
        if count <= 0 or not indexed or base.num_workers:
            yield 0
            return
        sampler, vars(base)["batch_sampler"] = base.batch_sampler, _Skipping(base.batch_sampler, count)
        try:
            yield count
        finally:
            vars(base)["batch_sampler"] = sampler


def _seeded(loader: LoaderState, iterator: Iterator[Any]) -> Iterator[Any]:
    """A subclass's generator creates the DataLoader's iterator in its first fetch, which must not draw a seed again."""
    base, before = loader.base, loader.base.generator
    base.generator = torch.Generator()
    try:
        first = list(itertools.islice(iterator, 1))
    finally:
        base.generator = before
    yield from first
    yield from iterator


class _Skipping:
    """A batch sampler without its first batches."""

    def __init__(self, sampler: Any, count: int) -> None:
        self._wrapped, self._count = sampler, count

    def __iter__(self) -> Iterator[Any]:
        return itertools.islice(self._wrapped, self._count, None)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)
