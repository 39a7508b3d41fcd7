"""Stores a rank's state at the beginning of each step, and restores it after a restart (S17 tracked-state).

A step begins when `Model.steps` yields it, when `begin_step` is called, or just before a tracked loader fetches its
first batch. The record of that moment is durable before the step is submitted. A restarted rank therefore finds a
record of the model's step, or of the step before. In the second case it runs that step again from the previous
version, so that the code after `step()`, such as the scheduler's, also runs again.

A loop that has none of these beginnings is recorded in `step()`. Its sources of batches and its random state are then
taken from the end of the previous step.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from paramserver.wire.checksum import digest
from paramserver.wire.records import STATE_BYTES_MAX, Record
from paramserver.wire.spec import Mode
from paramserver.worker import plain_data
from paramserver.worker.errors import FailedPrecondition
from paramserver.worker.futures import Future
from paramserver.worker.model import Model, steps_of
from paramserver.worker.model_steps import Steps
from paramserver.worker.pytorch.stateful import Tracked, TrackedLoader, random_state, set_random_state
from paramserver.worker.pytorch.weights import Weights

log = logging.getLogger("paramserver")

KEY = "tracked"
_FIXED_KEYS = ("params", "param_names")


class Tracker:
    def __init__(
        self,
        model: Model,
        weights: Weights,
        groups: list[dict[str, Any]],
        objects: Mapping[str, Any],
        timeout: float | None,
        beginning: Callable[[], None],
    ) -> None:
        """`groups`: the optimizer's parameter groups. `beginning` is called before a step is recorded.

        Raises:
            InvalidArgument: an object has no state, or its state cannot be stored.
        """
        self._model = model
        self._weights = weights
        self._groups = groups
        self._timeout = timeout
        self._beginning = beginning
        self._objects = {name: Tracked(name, target) for name, target in sorted(objects.items())}
        loaders = [name for name, one in objects.items() if issubclass(type(one), torch.utils.data.DataLoader)]
        for name, one in self._objects.items():
            if name not in loaders:
                plain_data.dumps(one.get(), f"the state of {name}", STATE_BYTES_MAX)
        self._loaders = [TrackedLoader(name, objects[name], self._fetch) for name in loaders]
        self._objects |= {loader.name: loader for loader in self._loaders}
        self._epoch = 0
        self._counts_epochs = False
        self._record: bytes | None = None
        """The state at the beginning of the current step."""
        self._storing: Future[None] | None = None
        self._stored = self._fetched = self._computing = self._explicit = False
        self._previous: bytes | None = None
        """The sources and the random state at the end of the previous step, if that step had no explicit beginning."""
        self._resumed: dict[str, Any] | None = None
        """The record that was restored, until its step is computed."""

    @property
    def _steps(self) -> Steps:
        return steps_of(self._model)

    @property
    def names(self) -> str:
        return ", ".join(self._objects) or "the random state"

    def announce(self) -> None:
        """Name the tracked objects in every step, so that ranks that track others are rejected."""
        self._steps.announce(self.names)

    def scalers(self) -> list[Any]:
        return [one.target for one in self._objects.values() if isinstance(one.target, torch.amp.GradScaler)]

    def close(self) -> None:
        for loader in self._loaders:
            loader.close()

    # --- resuming

    def find(self) -> tuple[int, dict[str, Any]] | None:
        """The step to resume at and its record; None if there is none. Raises FailedPrecondition for other objects."""
        return self._resumable(*self._newest())

    def _newest(self) -> tuple[Record | None, Record | None]:
        """The record to resume from, and this rank's own."""
        model, step = self._model, self._model.step
        own, index = self._get(step, model.rank or 0)
        if model.spec.mode is Mode.ELASTIC and (own is None or own.step < step - 1):
            # The others have continued without this rank, which takes over their schedule but not their data.
            newest = max((one for one in index if one.key == KEY), key=lambda one: one.step, default=None)
            return None if newest is None else self._get(step, newest.rank)[0], own
        return own, own

    def _resumable(self, record: Record | None, own: Record | None) -> tuple[int, dict[str, Any]] | None:
        model, step = self._model, self._model.step
        if record is None or record.step < step - 1:
            if step:
                message = "model %r resumes at step %d, which has no tracked state: %s will start from the beginning"
                log.warning(message, model.name, step, self.names)
            return None
        state = plain_data.loads(record.value)
        if "processes" in state:  # a process group has stored it
            state, own = plain_data.loads(state["processes"][0]), None
        if state["objects"].keys() != self._objects.keys():
            if not step:
                return None
            raise FailedPrecondition(
                f"track() was given {self.names}, but model {model.name!r} has stored "
                f"{', '.join(state['objects']) or 'only the random state'}",
                "pass the same objects under the same names as before the restart",
            )
        if record is not own:
            mine = {} if own is None else plain_data.loads(own.value)
            kept = {name: value for name, value in state["objects"].items() if not self._objects[name].is_source}
            sources = {name: value for name, value in mine.get("objects", {}).items() if name not in kept}
            state |= {"objects": kept | sources, "previous": None, "buffers": {}, "explicit": True}
            state |= {"random": mine.get("random"), "epoch": mine.get("epoch", 0)}
        # At step 0 the script itself has just produced the state.
        return (record.step, state) if step else None

    def _get(self, step: int, rank: int) -> tuple[Record | None, list[Record]]:
        return self._steps.get_record(step, KEY, rank, self._timeout)

    def start(self, state: dict[str, Any] | None) -> None:
        """Restore the record that `find` returned, if there is one."""
        self._resumed = state
        if state is not None:
            self._load(state, sources=True)
            if state["previous"] is not None:
                self._load(plain_data.loads(state["previous"]), sources=True)
        self._previous = self._sources()

    def _load(self, state: Mapping[str, Any], *, sources: bool) -> None:
        # A fresh copy, because an object may keep and change what it is given.
        for name, value in plain_data.loads(plain_data.dumps(state["objects"], KEY, STATE_BYTES_MAX)).items():
            if sources or not self._objects[name].is_source:
                self._objects[name].set(value)
        for group, values in zip(self._groups, state.get("groups", ()), strict=False):
            group.update(values)
        for name, value in state.get("buffers", {}).items() if not self._computing else ():
            self._weights.tensor(name).data.copy_(value)
        if sources:
            self._epoch = state["epoch"]
        if state["random"] is not None:
            set_random_state(state["random"])

    # --- the beginning of a step

    def epochs(self, count: int) -> Iterator[int]:
        if not any(one.is_source for one in self._objects.values()):
            raise FailedPrecondition(
                "epochs() needs a tracked data loader, or a restart would repeat a part of an epoch",
                "use a StatefulDataLoader of torchdata, and pass it to track()",
            )
        self._counts_epochs = True
        while self._epoch < count:
            yield self._epoch
            self._epoch += 1
        self.begin()

    def enumerate(self, loader: Any) -> Iterator[tuple[int, Any]]:
        tracked = next((one for one in self._loaders if one.target is loader), None)
        if tracked is None:
            raise FailedPrecondition("enumerate() was given a loader that is not tracked", "pass it to track() first")
        return tracked.enumerate()

    def begin(self) -> None:
        """A step begins here, unless its gradients are already being computed."""
        if not self._computing:
            self._explicit = True
            self._record = self._capture_beginning()
            self._store()

    def _capture_beginning(self) -> bytes:
        self._beginning()
        if self._resumed is not None:
            self._load(self._resumed, sources=False)  # undoes what the script did on its way into the loop
        self._stored = False
        return self._capture(explicit=True)

    def _fetch(self, loader: TrackedLoader, iterator: Iterator[Any]) -> Any:
        if self._record is None and not self._computing:
            self._warn_about_epochs()
            self._record = self._capture_beginning()
        try:
            batch = next(iterator)
        except StopIteration:
            if not self._explicit and not self._computing:
                self._record = None  # the step begins in the next pass, after the code between two epochs
            elif not self._explicit:
                loader.ended_within_step()
            raise
        loader.position += 1
        self._fetched = True
        return batch

    def _warn_about_epochs(self) -> None:
        if self._resumed is not None and not self._counts_epochs:
            for loader in self._loaders:
                if loader.passes > 1 and not loader.epoch:
                    message = "%s resumes in pass %d over its data; to count epochs, use optimizer.epochs(n)"
                    log.warning(message, loader.name, loader.passes)

    def computing(self) -> None:
        """A gradient was computed. The record is stored while the backward pass continues."""
        if self._computing:
            return
        for loader in self._loaders:
            loader.check_iterator()
        if not self._fetched and any(loader.passes for loader in self._loaders):
            raise FailedPrecondition(
                f"step {self._model.step} fetched no batch from the tracked loader, so a restart cannot repeat it",
                "fetch each step's batches after the previous step(), or do not track the loader",
            )
        self._computing = True
        if self._record is not None:
            self._store()

    # --- the end of a step

    def before_step(self) -> None:
        """Wait until the record of this step is durable."""
        self._computing = True
        if self._record is None:
            self._record = self._capture_in_step()
        self._store()
        self.wait()

    def _capture_in_step(self) -> bytes:
        resumed = self._resumed
        if resumed is not None and not resumed["explicit"]:
            if digest([self._sources()]) != resumed["sources"]:
                log.warning(
                    "step %d did not draw the same batch or random numbers as before the restart; to resume exactly, "
                    "write the loop as `for step in optimizer.model.steps(n)`",
                    self._model.step,
                )
            self._load(resumed, sources=False)
        return self._capture(explicit=False)

    def after_step(self) -> None:
        self._previous = None if self._explicit or self._fetched else self._sources()
        self._record = self._resumed = None
        self._stored = self._fetched = self._computing = self._explicit = False

    # --- records

    def _sources(self) -> bytes:
        objects = {name: one.get() for name, one in self._objects.items() if one.is_source}
        state = {"objects": objects, "random": random_state(), "epoch": self._epoch}
        return plain_data.dumps(state, "the tracked state", STATE_BYTES_MAX)

    def _capture(self, *, explicit: bool) -> bytes:
        # In `step()` the buffers have changed in the forward pass, which a restart repeats.
        changed = self._weights.changed_buffers() if explicit else []
        state = {
            "objects": {name: one.get() for name, one in self._objects.items()},
            "groups": [{key: group[key] for key in group if key not in _FIXED_KEYS} for group in self._groups],
            "buffers": {name: self._weights.tensor(name) for name in changed},
            "random": random_state(),
            "epoch": self._epoch,
            "explicit": explicit,
            "previous": None if explicit else self._previous,
            "sources": None if explicit else digest([self._sources()]),
        }
        return plain_data.dumps(state, "the tracked state", STATE_BYTES_MAX)

    def _store(self) -> None:
        if self._stored or self._record is None:
            return
        self.wait()
        self._put(self._record)

    def _put(self, value: bytes) -> None:
        self._storing, self._stored = self._steps.put_record(KEY, value, self._timeout), True

    def store_again(self) -> None:
        """The model was replaced, and the new one lacks this step's record."""
        self._stored = False

    def wait(self) -> None:
        """Wait for the record that is being stored. After an error the next step stores it again."""
        storing, self._storing = self._storing, None
        if storing is not None:
            stored, self._stored = self._stored, False
            self._steps.result(storing)
            self._stored = stored
