"""Stores a rank's state at the beginning of each step, and restores it after a restart (S17 tracked-state).

A step begins when `Model.steps` yields it, when `begin_step` is called, or just before a tracked loader fetches its
first batch. The record of that moment is durable before the step is submitted. A restarted rank therefore finds a
record of the model's step, or of the step before. In the second case it runs that step again from the previous
version, so that the code after `step()`, such as the scheduler's, also runs again.

A loop that has none of these beginnings is recorded in `step()`. Its sources of batches and its random state are then
taken from the end of the previous step.

The records also cover the other optimizers of the loop (`followers.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from paramserver.common.checksum import digest
from paramserver.model.spec import Mode
from paramserver.wire.records import STATE_BYTES_MAX, Record
from paramserver.worker.adapters.pytorch import collectives
from paramserver.worker.adapters.pytorch.state.followers import SecondaryOptimizer
from paramserver.worker.adapters.pytorch.state.optimizer_state import OptimizerState
from paramserver.worker.adapters.pytorch.state.random_state import exists, moves_between, random_state, set_random_state
from paramserver.worker.adapters.pytorch.state.stateful import TrackedLoader
from paramserver.worker.adapters.pytorch.weights.module_weights import ModuleWeights
from paramserver.worker.api import plain_data
from paramserver.worker.api.model import Model, steps_of
from paramserver.worker.api.model_steps import ModelSteps
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.errors import FailedPrecondition

log = logging.getLogger("paramserver")

KEY = "tracked"
_ONE_STEP = (
    "call track() first on the optimizer that steps last and at most once per iteration, and loop over its "
    "model.steps() or a tracked loader, or call begin_step()"
)


class Tracker:
    def __init__(
        self,
        model: Model,
        weights: ModuleWeights,
        groups: list[dict[str, Any]],
        objects: Mapping[str, Any],
        timeout: float | None,
        beginning: Callable[[], None],
    ) -> None:
        """`groups`: the optimizer's parameter groups. `beginning` is called before a step is recorded.

        Raises:
            InvalidArgument: an object has no state, or its state cannot be stored.
        """
        self.model = model
        self._timeout = timeout
        self.beginning = beginning
        self.state = OptimizerState(weights, groups)
        self.state.track(objects, self._fetch)
        self.followers: list[SecondaryOptimizer] = []
        self.begun = False
        """Whether the loop has begun. Later optimizers cannot become followers."""
        self.superseded_by: str | None = None
        """The model of a later optimizer with records of its own."""
        self._early: set[SecondaryOptimizer] | None = None
        """The followers that stepped before this optimizer's first step; None until that step."""
        self._followed: dict[SecondaryOptimizer, bool] = {}
        """The followers that have stepped since the beginning, and whether a batch was fetched afterwards."""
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
        self._moves: dict[str, str] = {}
        """For a device of the module before the restart, the device that has taken its place."""
        self._marks = self._primed = self._counted = False
        """Whether the script marks its beginnings; whether it fetches a step's batch before the mark; and whether
        the batches of this step were counted."""
        self._ahead: bytes | None = None
        """The state before a batch that was fetched ahead of the mark."""
        self._restored: bytes | None = None
        """The digest of the sources as `track()` has left them, until the loop begins."""

    @property
    def _steps(self) -> ModelSteps:
        return steps_of(self.model)

    @property
    def _states(self) -> list[OptimizerState]:
        return [self.state, *(one.state for one in self.followers)]

    @property
    def _loaders(self) -> list[TrackedLoader]:
        return [loader for state in self._states for loader in state.loaders]

    @property
    def epoch(self) -> int:
        return self._epoch

    def announce(self) -> None:
        """Name the tracked objects in every step, so that ranks that track others are rejected."""
        self._steps.announce(self.state.names)

    def scalers(self) -> list[Any]:
        targets = (one.target for state in self._states for one in state.objects.values())
        return [target for target in targets if isinstance(target, torch.amp.GradScaler)]

    def close(self) -> None:
        self.state.close()

    # --- resuming

    def find(self) -> tuple[int, dict[str, Any]] | None:
        """The step to resume at and its record; None if there is none. Raises FailedPrecondition for other objects."""
        return self._resumable(*self._newest())

    def _newest(self) -> tuple[Record | None, Record | None]:
        """The record to resume from, and this rank's own."""
        model, step = self.model, self.model.step
        own = self._get(step, model.rank or 0)
        if model.spec.mode is Mode.ELASTIC and (own is None or own.step < step - 1):
            # The others have continued without this rank, which takes over their schedule but not their data.
            _, index = self._steps.get_record(step, "", 0, self._timeout)
            newest = max((one for one in index if one.key == KEY), key=lambda one: one.step, default=None)
            return None if newest is None else self._get(step, newest.rank), own
        return own, own

    def _resumable(self, record: Record | None, own: Record | None) -> tuple[int, dict[str, Any]] | None:
        model, step = self.model, self.model.step
        if record is None or record.step < step - 1:
            if step:
                message = "model %r resumes at step %d, which has no tracked state: %s will start from the beginning"
                log.warning(message, model.name, step, self.state.names)
            return None
        value = record.value
        if "processes" in (state := plain_data.loads(value)):  # a process group has stored it
            value, own = state["processes"][0], None
        self._moves = moves_between(plain_data.loads(value).get("devices", []), self.state.devices())
        state = self._decode(value)
        # At step 0 the script itself has just produced the state, unless a follower has made steps.
        if not step and not (state.get("followers") and state["objects"].keys() == self.state.objects.keys()):
            return None
        self.state.check_names(state, model.name)
        if record is not own:
            mine = {} if own is None else self._decode(own.value)
            kept = {name: one for name, one in state["objects"].items() if not self.state.objects[name].is_source}
            sources = {name: value for name, value in mine.get("objects", {}).items() if name not in kept}
            state |= {"objects": kept | sources, "previous": None, "buffers": {}, "explicit": True}
            state |= {"random": mine.get("random"), "epoch": mine.get("epoch", 0)}
        return record.step, state

    def _decode(self, value: bytes) -> dict[str, Any]:
        """Tensors return to their device. If this process lacks it, they go to the module's."""

        def place(device: str) -> str:
            return self._moves.get(device) or (device if exists(device) else self.state.devices()[0])

        state: dict[str, Any] = plain_data.loads(value, place)
        return state

    def _get(self, step: int, rank: int) -> Record | None:
        return self._steps.get_record(step, KEY, rank, self._timeout)[0]

    def start(self, state: dict[str, Any] | None) -> None:
        """Restore the record that `find` returned, if there is one."""
        self._resumed = state
        self._restore()

    def add(self, follower: SecondaryOptimizer) -> None:
        """Include another optimizer in the records, and take it back to its recorded step."""
        self.followers.append(follower)
        try:
            follower.resume(self._resumed)
        except BaseException:
            self.followers.pop()
            raise
        self._restore()

    def track_for(self, follower: SecondaryOptimizer, objects: Mapping[str, Any]) -> None:
        """The `track()` of a follower."""
        follower.state.track(objects, self._fetch)
        self._check_names([follower])
        self._restore()

    def _check_names(self, followers: list[SecondaryOptimizer]) -> None:
        for follower in followers if self._resumed is not None else ():
            if (part := follower.find(self._resumed or {})) is not None:
                follower.state.check_names(part, follower.model.name)

    def _restore(self) -> None:
        if (state := self._resumed) is not None:
            self._load(state, sources=True)
            if state["previous"] is not None:
                self._load(self._decode(state["previous"]), sources=True)
            self._restored = self._digest()
        self._previous = self._sources()

    def _load(self, state: Mapping[str, Any], *, sources: bool) -> None:
        self.state.load(state, sources=sources, buffers=not self._computing)
        for follower in self.followers:
            if (part := follower.find(state)) is not None:
                follower.state.load(part, sources=sources, buffers=not self._computing)
        if sources:
            self._epoch = state["epoch"]
        if state["random"] is not None:
            set_random_state(state["random"], self._moves)

    # --- the beginning of a step

    def epochs(self, count: int) -> Iterator[int]:
        objects = (one for state in self._states for one in state.objects.values())
        if not any(one.is_source and not one.is_counters for one in objects):
            raise FailedPrecondition(
                "epochs() needs a tracked data loader, or a restart would repeat a part of an epoch",
                "use a StatefulDataLoader of torchdata, and pass it to track()",
            )
        self._counts_epochs = True
        if self._resumed is not None and self._resumed.get("ended") and self._epoch < count:
            self._capture_beginning(self._resumed)
            self._resumed = None  # a finished run is extended, so the way into the next epoch is not a repetition
        while self._epoch < count:
            collectives.report(self.model, "epoch", self._epoch)
            yield self._epoch
            self._epoch += 1
        self._begin(ended=True)
        collectives.report(self.model, "end", count)

    def enumerate(self, loader: Any) -> Iterator[tuple[int, Any]]:
        tracked = next((one for one in self._loaders if one.target is loader), None)
        if tracked is None:
            raise FailedPrecondition("enumerate() was given a loader that is not tracked", "pass it to track() first")
        return tracked.enumerate()

    def begin(self) -> None:
        """A step begins here, unless its gradients are already being computed."""
        if not self.begun:
            self._warn_about_draws()
        self._primed |= self._fetched and not self._marks and self._early is None
        self._marks = True
        if self._primed and self._fetched and not self._explicit and not self._computing:
            self._ahead = self._record  # a restarted script fetches that batch again on its way into the loop
        self._begin()

    def _begin(self, *, ended: bool = False) -> None:
        if not self._computing:
            self._explicit = True
            self._record = self._capture_beginning(self._resumed, previous=self._ahead, ended=ended)
            self._store()

    def _capture_beginning(self, resumed: Mapping[str, Any] | None, **more: Any) -> bytes:
        if not self.begun:
            self._check_names(self.followers)
        self.begun, self._followed = True, {}
        self.beginning()
        for follower in self.followers:
            follower.beginning()
        if resumed is not None:
            self._load(resumed, sources=False)  # undoes what the script did on its way into the loop
        self._stored = False
        return self._capture(explicit=True, **more)

    def _fetch(self, loader: TrackedLoader, iterator: Iterator[Any]) -> Any:
        if self._record is None and not self._computing:
            resumed = self._resumed
            if resumed is not None and resumed["explicit"] and resumed["previous"] is not None:
                resumed = self._decode(resumed["previous"])
            else:
                self._warn_about_epochs()
            self._record = self._capture_beginning(resumed)
        try:
            batch = loader.next(iterator)
        except StopIteration:
            if not self._explicit and not self._computing:
                self._record = None  # the step begins in the next pass, after the code between two epochs
            elif not self._explicit:
                loader.ended_within_step()
            raise
        self._fetched, self._followed = True, dict.fromkeys(self._followed, True)
        collectives.report(self.model, "fetch")
        return batch

    def _warn_about_draws(self) -> None:
        """Report a restarted script that has drawn its first batch before the loop, as nanoGPT does."""
        modules = (type(one.target).__module__ for one in self.state.objects.values())
        integration = any(name.startswith("paramserver.") for name in modules)  # those restore their own batches
        if self._restored is not None and not integration and not self._loaders and self._restored != self._digest():
            log.warning(
                "the script drew a batch or random numbers between track() and the loop, and they differ from those "
                "before the restart; if a batch is fetched before the previous step(), step %d uses another batch, so "
                "fetch it at the beginning of its own step; draw anything else before track()",
                self.model.step,
            )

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
        if not self.followers:  # otherwise this may be the backward pass of a follower that steps later
            self._check_batches()
        self._computing = True
        if self._record is not None and not self.followers:
            self._store()

    def _check_batches(self) -> None:
        if not self._fetched and any(loader.passes for loader in self._loaders):
            raise FailedPrecondition(
                f"step {self.model.step} fetched no batch from the tracked loader, so a restart cannot repeat it",
                "fetch each step's batches after the previous step(), or do not track the loader",
            )
        if not self._counted:
            self._counted = True
            for loader in self._loaders:
                loader.count_batches()

    def zeroed(self) -> None:
        """`zero_grad()` was called, which matters only for a follower."""

    # --- the end of a step

    def before_step(self) -> None:
        """Wait until the record of this step is durable."""
        if self.superseded_by is not None:
            raise FailedPrecondition(
                f"the optimizers of models {self.model.name!r} and {self.superseded_by!r} step in turn but are tracked "
                "separately, so they could resume one step apart",
                "create all optimizers before the loop",
            )
        if self.followers:
            self._check_order()
            self._check_batches()
        self.begun = self._computing = True
        if self._record is None:
            self._record = self._capture_in_step()
        self._store()
        self.wait()

    def _check_order(self) -> None:
        """Raises FailedPrecondition unless the record is from the beginning of this iteration of the loop."""
        if self._early is None:
            self._early = set(self._followed)
        # A follower that normally steps later has fetched a batch of its own, which was taken for the beginning.
        late = any(fetched and one not in self._early for one, fetched in self._followed.items())
        if self._record is None or (late and not self._explicit):
            raise self._no_beginning(self.model)

    def _no_beginning(self, model: Model) -> FailedPrecondition:
        cause = f"with several optimizers, a restart could not find where step {model.step} of {model.name!r} begins"
        return FailedPrecondition(cause, _ONE_STEP)

    def before_step_of(self, follower: SecondaryOptimizer) -> None:
        """Wait until a record is durable from which a restart repeats this step of the follower."""
        if not self.begun:
            raise self._no_beginning(follower.model)
        self._resumed = None
        if self._record is None or (self._marks and not self._explicit):
            self._reset()  # it steps after this optimizer, so the record of the last step covers it
        else:
            self._followed[follower] = False
            self._store()
            self.wait()

    def _capture_in_step(self) -> bytes:
        resumed = self._resumed
        if resumed is not None and not resumed["explicit"]:
            if self._digest() != resumed["sources"]:
                log.warning(
                    "step %d did not draw the same batch or random numbers as before the restart; to resume exactly, "
                    "write the loop as `for step in optimizer.model.steps(n)`",
                    self.model.step,
                )
            self._load(resumed, sources=False)
        return self._capture(explicit=False)

    def after_step(self) -> None:
        self._previous = None if self._explicit or self._fetched else self._sources()
        self._early = self._early or set()
        self._reset()

    def _reset(self) -> None:
        self._record = self._resumed = self._ahead = None
        self._stored = self._fetched = self._computing = self._explicit = self._counted = False
        for loader in self._loaders:
            loader.step_done()

    # --- records

    def _sources(self) -> bytes:
        return _encode({"objects": self.state.sources(), "random": random_state(), "epoch": self._epoch})

    def _digest(self) -> bytes:
        """Of the sources and the random state. The list of devices is left out, because a restart may change it."""
        generators = {name: value for name, value in random_state().items() if name != "devices"}
        state = {"objects": self.state.sources(), "random": generators, "epoch": self._epoch}
        return digest([plain_data.dumps(state, "the tracked state", STATE_BYTES_MAX)])

    def _capture(self, *, explicit: bool, **more: Any) -> bytes:
        state = {
            # In `step()` the buffers have changed in the forward pass, which a restart repeats.
            **self.state.capture(buffers=explicit),
            "followers": [one.capture() for one in self.followers],
            "devices": self.state.devices(),
            "random": random_state(),
            "epoch": self._epoch,
            "explicit": explicit,
            "previous": None if explicit else self._previous,
            "sources": None if explicit else self._digest(),
        }
        return _encode(state | more)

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


def _encode(state: dict[str, Any]) -> bytes:
    return plain_data.dumps(state, "the tracked state", STATE_BYTES_MAX, devices=True)
