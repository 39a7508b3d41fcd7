"""Adds what `track()` needs to the loader tracker: it reports each fetch, and checks how the batches are used."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.pytorch.resume.loaders import LoaderState, Pass
from paramserver.worker.adapters.pytorch.resume.records import LoaderRecord
from paramserver.worker.adapters.pytorch.resume.resizing import resized
from paramserver.worker.adapters.pytorch.resume.workers import is_torchdata
from paramserver.worker.tracking import State

log = logging.getLogger("paramserver")


class TrackedLoader(LoaderState):
    """A loader whose fetch may begin a step.

    A pass is a *peek*, as in `next(iter(loader))`, if another pass replaces it before the epoch's first backward pass.
    """

    _EPOCH_HINT = "write the loop as `for epoch in optimizer.epochs(n)`, which starts at the right epoch"
    on_peek: Callable[[], bool]
    """Called for a possible peek. It returns False if the loop does not show where its epochs begin."""

    def __init__(self, name: str, loader: Any, fetch: Callable[[TrackedLoader, Pass], Any]) -> None:
        """Patch the loader so that its iterators call `fetch(self, batches)`, which must call `next`."""
        super().__init__(name, loader, brief=True)
        self._fetch = fetch
        self._generators = self.sources.get()["random"]
        self.carries = False
        """Whether any step has accumulated gradients across the end of a pass."""
        self.counts_from_0 = False
        """Whether this pass was resumed partway through, by a script that does not use `optimizer.enumerate`."""
        self.unused = False
        """Whether the current pass may still turn out to be a peek."""
        self._before_peek: State | None = None
        self._wrong_epoch: FailedPrecondition | None = None
        self._counted = 0
        """The value of `fetches` at the last `count_batches` or `step_done`."""
        self._counts: list[int] = []

    def get(self) -> State:
        if not self.passes:
            return State(None)
        facts = dict(super().get().facts)
        return State(facts | {"carries": self.carries})

    def set(self, state: State) -> None:
        if state.values is not None:
            facts = state.values if "pass" in state.values else _converted(state.values)
            self.carries = facts["carries"]
            super().set(State(None, facts))

    def resize(self, before: int, ranks: int, rank: int) -> None:
        """Convert the position that `set` has restored. Rank 0 stored it while the model had `before` ranks."""
        if self._stored is not None:
            self.setup["ranks"] = ranks
            facts = resized(self, State(None, {"length": None, **self._stored.facts}), before, rank).facts
            # With the generators of rank 0, all ranks of a loader without shards would draw the same batches.
            facts["shuffling"]["random"] = self._generators
            if facts["pass"]:
                origin = facts["pass"]["origin"]
                # A loader that seeks has stored only the current state of its samplers.
                begun = origin if "shuffling" in self._stored.facts["pass"]["origin"] else facts
                origin |= {"created": {}, "first": {}, "shuffling": begun["shuffling"] | {"random": self._generators}}
            super().set(State(None, facts))

    def _iterate(self) -> Pass:
        if self.unused and self.on_peek():
            self._counted, self._wrong_epoch = self.fetches, None
            if self._before_peek is not None:
                with self.sources.keeping_epoch():  # The script may call `set_epoch` after its peek.
                    super().set(self._before_peek)
        self.unused, self._before_peek = True, self._stored if self.pending else None
        self.counts_from_0 = bool(self.pending and self.pending["position"])
        return super()._iterate()

    def fetch(self, batches: Pass) -> Any:
        return self._fetch(self, batches)

    def next(self, batches: Pass) -> Any:
        try:
            return super().fetch(batches)
        except StopIteration:
            # The last step of a pass may have fewer batches, which `count_batches` would mistake for prefetching. Fill
            # `_counts` to disable that check.
            self._counts += [0, 0][len(self._counts) :]
            raise

    def _resume(self, batches: Pass) -> Mapping[str, Any] | None:
        assert self._stored is not None
        self._warn_about_workers(self._stored.facts)
        try:
            return super()._resume(batches)
        except FailedPrecondition as error:
            if self.pending is None or self._wrong_epoch is not None:
                raise
            self._wrong_epoch, self.pending = error, None  # A script may peek before it calls `set_epoch`.
            self._begin(batches)
            return None

    def _end_stored_pass(self, facts: LoaderRecord) -> None:
        if self.base.persistent_workers:
            self._warn_about_workers(facts)
        super()._end_stored_pass(facts)

    def _warn_about_workers(self, facts: Mapping[str, Any]) -> None:
        loader, dataset, cause = self.base, self.base.dataset, ""
        if not any(facts.get("workers", {}).values()):
            return
        if is_torchdata(loader) and isinstance(dataset, torch.utils.data.IterableDataset):
            if hasattr(dataset, "state_dict") or hasattr(dataset, "__next__"):
                cause = "an IterableDataset that restores its own state may draw random numbers while doing so"
            elif loader.persistent_workers:
                cause = "persistent_workers=True is used with an IterableDataset"
        elif getattr(loader, "snapshot_every_n_steps", 1) != 1 or not getattr(loader, "in_order", True):
            cause = "snapshot_every_n_steps or in_order does not have its default value"
        elif facts.get("abandoned"):
            cause = "persistent_workers=True is used, and an earlier pass was left before its end"
        if cause:
            message = "%s: random augmentation in the loader's workers (num_workers) may differ after this restart: %s"
            log.warning(message, self.name, cause)

    def check_iterator(self) -> None:
        """Raise FailedPrecondition if the script created an iterator before `track()`. A restart cannot restore it."""
        if not self.passes and getattr(self.target, "_iterator", None) is not None:
            raise FailedPrecondition(f"iter({self.name}) was called before track()", "call track() first")

    def count_batches(self) -> None:
        """Count the batches of the step whose backward pass is beginning, and warn if the script prefetches.

        A script that prefetches takes more batches for its first step than for its second step.
        """
        if self._wrong_epoch is not None:
            raise self._wrong_epoch
        count, self._counted, self.unused = self.fetches - self._counted, self.fetches, False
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
        self._counted = self.fetches

    def enumerate(self) -> Iterator[tuple[int, Any]]:
        batches = iter(self.target)
        self.counts_from_0 = False
        return enumerate(batches, self.pending["position"] if self.pending else 0)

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


def _converted(old: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the record of a `StatefulDataLoader` that a release before 0.6.0 stored."""
    generators = {} if old.get("generator") is None else {0: old["generator"]}
    facts = {key: old[key] for key in ("passes", "carries", "workers", "abandoned") if key in old}
    facts |= {"shuffling": {"generators": generators}, "pass": None}
    if old["state"].get("_iterator_finished"):
        return facts | {"ended": old["state"]}
    return facts | {"pass": {"position": old["position"], "origin": {"epoch": old["epoch"]}, "state": old["state"]}}
