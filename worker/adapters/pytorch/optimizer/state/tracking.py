"""Stores a rank's state at the beginning of each step, and restores it after a restart (S17 tracked-state).

The stored state is called a *record*. It also covers the loop's other optimizers, which are called *followers*
(`followers.py`). A *source* is a tracked object that produces batches, such as a data loader.

A step can begin in two ways. The script may *mark* the beginning, through `Model.steps` or `begin_step`. Otherwise, the
step begins just before a tracked loader fetches its first batch. The record is captured at the beginning, and it is
durable before the step is submitted. A restarted rank therefore finds a record for the model's current step, or for the
step before.

For example, a rank is killed just after the servers apply step 7, so the model is at step 8 and the newest record is
for step 7. The restarted rank restores that record, and repeats step 7 with the weights of version 7. The servers do
not apply the step again, but the code after `step()`, such as `scheduler.step()`, runs again.

If a loop has neither marks nor a tracked loader, its record is captured inside `step()`. The sources and the random
state are then taken from the end of the previous step.

A step may also continue the iteration of the previous step (`iterations.py`), and then stores another record
(`continuation.py`).
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from paramserver.common.checksum import digest
from paramserver.errors import FailedPrecondition
from paramserver.wire.records import STATE_BYTES_MAX
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.optimizer import collectives
from paramserver.worker.adapters.pytorch.optimizer.state.continuation import Continuation
from paramserver.worker.adapters.pytorch.optimizer.state.followers import SecondaryOptimizer
from paramserver.worker.adapters.pytorch.optimizer.state.iterations import Iterations
from paramserver.worker.adapters.pytorch.optimizer.state.missing import Missing, may_hold_position, step_was_read
from paramserver.worker.adapters.pytorch.optimizer.state.optimizer_state import OptimizerState
from paramserver.worker.adapters.pytorch.optimizer.state.record_finder import KEY, RecordFinder
from paramserver.worker.adapters.pytorch.optimizer.state.step_state import LoopStyle, Phase, StepState
from paramserver.worker.adapters.pytorch.optimizer.state.tracked_loader import TrackedLoader
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights
from paramserver.worker.adapters.pytorch.resume import stacks
from paramserver.worker.adapters.pytorch.resume.loaders import Pass
from paramserver.worker.adapters.pytorch.resume.random_state import (
    random_state,
    set_random_state,
)
from paramserver.worker.adapters.pytorch.resume.variables import LostVariables
from paramserver.worker.api.model.model import Model
from paramserver.worker.concurrency.futures import Future

log = logging.getLogger("paramserver")

_READS_STEP = "reads step"
_ONE_STEP = (
    "call track() first on the optimizer that steps last and at most once per iteration, and loop over its "
    "model.steps() or a tracked loader, or call begin_step()"
)


class Tracker(RecordFinder):
    """Captures, stores and restores the records of one rank."""

    on_missing: Callable[[Missing], None]
    """Called for each item of `missing` before the first record is captured. It raises to reject the restart."""

    def __init__(
        self,
        model: Model,
        weights: ModuleWeights,
        groups: list[dict[str, Any]],
        objects: Mapping[str, Any],
        timeout: float | None,
        beginning: Callable[[], None],
    ) -> None:
        """Start tracking the objects.

        Args:
            groups: The optimizer's parameter groups.
            beginning: Called before the beginning of a step is recorded.

        Raises:
            InvalidArgument: An object has no state, or its state cannot be stored.
        """
        super().__init__(model, OptimizerState(weights, groups), timeout)
        self.beginning = beginning
        self.state.track(objects, self._fetch)
        self.followers: list[SecondaryOptimizer] = []
        self.begun = False
        """Whether the loop has begun. Optimizers that are created afterwards cannot become followers."""
        self.superseded_by: str | None = None
        """The model name of an optimizer that called `track()` later and stores its own records, or None."""
        self._early: set[SecondaryOptimizer] | None = None
        """The followers that stepped before this optimizer's first step. It is None until that step."""
        self._followed: dict[SecondaryOptimizer, bool] = {}
        """The followers that have stepped since this step began.

        A follower maps to True if a batch was fetched after that follower's step.
        """
        self._epoch = 0
        self._counts_epochs = False
        self._read_step_before = False
        """Whether the script read the model's step before the restart. It may do so only after each `step()`."""
        self._resumes_later_pass = False
        """Whether a loader resumes after its first pass, in a loop that shows no epochs."""
        self._epoch_begins = False
        """Whether `epochs` has yielded since the last step."""
        self._variables = LostVariables("track()")
        self._current = StepState()
        self.iterations = Iterations()
        self._continuation = Continuation()
        self._storing: Future[None] | None = None
        self._previous: bytes | None = None
        """The sources and the random state at the end of the previous step.

        It is None if the previous step was marked or fetched a batch from a tracked loader.
        """
        self._resumed: dict[str, Any] | None = None
        """The restored record. It is kept until its step has been computed."""
        self._style = LoopStyle.UNMARKED
        self._was_marked = False
        """Whether the script marked the beginning of the previous step's iteration."""
        self._restored: bytes | None = None
        """The digest of the sources just after `track()` restored them.

        If the digest differs when the loop begins, the script has drawn a batch or random numbers since `track()`.
        """

    @property
    def _states(self) -> list[OptimizerState]:
        return [self.state, *(one.state for one in self.followers)]

    @property
    def _loaders(self) -> list[TrackedLoader]:
        return [loader for state in self._states for loader in state.loaders]

    @property
    def epoch(self) -> int:
        return self._epoch

    @property
    def resumes(self) -> bool:
        """Whether a record was restored, and its step has not been computed yet."""
        return self._resumed is not None

    @property
    def between_iterations(self) -> bool:
        """Whether the script has made a step, and has not begun another iteration."""
        return self._continuation.first_step is not None and self._current.record is None

    @property
    def continues(self) -> bool:
        return self._current.continues

    @property
    def within_marks(self) -> bool:
        return self._current.within_marks

    @property
    def phase_cause(self) -> str:
        """Why a restart may have put this rank out of phase and what to do about that, or ""."""
        return self._continuation.gathers.cause or self.iterations.cause

    @property
    def targets(self) -> list[Any]:
        return [one.target for state in self._states for one in state.objects.values()]

    @property
    def lacks_position(self) -> bool:
        """Whether nothing but the model's step could tell a restarted loop where to begin."""
        if self._read_step_before or self._counts_epochs or any(map(may_hold_position, self.targets)):
            return False
        return not self._loaders or self._resumes_later_pass

    def announce(self) -> None:
        """Send the names of the tracked objects with every step, so that the servers reject ranks that disagree."""
        self._steps.announce(self.state.names)
        self._continuation.gathers.attach(getattr(self.model, "real", self.model))

    def scalers(self) -> list[Any]:
        targets = (one.target for state in self._states for one in state.objects.values())
        return [target for target in targets if isinstance(target, torch.amp.GradScaler)]

    def close(self) -> None:
        self.state.close()
        self._continuation.gathers.close()

    # --- resuming

    def start(self, state: dict[str, Any] | None) -> None:
        """Restore the record that `find` returned, if there is one."""
        self._resumed = state
        if state is not None:
            self._read_step_before = state.get(_READS_STEP, True)  # Records of 0.12.0 do not tell.
            self.iterations.resume(state.get("limit"))
            self._continuation.resume(state)
        self._restore()

    def add(self, follower: SecondaryOptimizer) -> None:
        """Add a follower to the records, and take its model back to its recorded step."""
        self.followers.append(follower)
        try:
            follower.resume(self._resumed)
        except BaseException:
            self.followers.pop()
            raise
        self._restore()

    def track_for(self, follower: SecondaryOptimizer, objects: Mapping[str, Any]) -> None:
        """Track the objects that were passed to a follower's `track()`."""
        follower.state.track(objects, self._fetch)
        self._check_names([follower])
        if objects and follower.model.step and follower.find(self._resumed or {}) is None:
            cause = f"model {follower.model.name!r} resumes at step {follower.model.step} without tracked state"
            hint = "create and track the optimizers in the same order as before the restart"
            self.missing.append(Missing(f"{cause}: {follower.state.names} would start from the beginning", hint))
        self._restore()

    def _check_names(self, followers: list[SecondaryOptimizer]) -> None:
        for follower in followers if self._resumed is not None else ():
            if (part := follower.find(self._resumed or {})) is not None:
                follower.state.check_names(part, follower.model.name)

    def _restore(self) -> None:
        for loader in self._loaders:
            loader.on_peek = self._peeked
        if (state := self._resumed) is not None:
            self._load(state, sources=True)
            if state["previous"] is not None:
                self._load(self._decode(state["previous"]), sources=True)
            for loader in self._loaders if self._old_ranks else ():
                loader.resize(self._old_ranks, self.model.spec.ranks, self.model.rank or 0)
            self._restored = self._digest()
        self._previous = self._sources()

    def _load(self, state: Mapping[str, Any], *, sources: bool) -> None:
        options = {"sources": sources, "buffers": not self._current.computing, "resized": bool(self._old_ranks)}
        self.state.load(state, **options)
        for follower in self.followers:
            if (part := follower.find(state)) is not None:
                follower.state.load(part, **options)
        if sources:
            self._epoch = state["epoch"]
        if state["random"] is not None and not self._old_ranks:
            set_random_state(state["random"], self._moves)

    # --- the beginning of a step

    def epochs(self, count: int) -> Iterator[int]:
        objects = (one for state in self._states for one in state.objects.values())
        if not any(one.is_source and not one.is_counters for one in objects):
            raise FailedPrecondition(
                "epochs() needs a tracked data loader, or a restart would repeat a part of an epoch",
                "pass the loader to track()",
            )
        self._counts_epochs = True
        if self._resumed is not None and self._resumed.get("ended") and self._epoch < count:
            self._capture_beginning(self._resumed)
            # The stored run had finished, and the script now asks for more epochs. The code before the next epoch is
            # about to run for the first time. Forget the record, because restoring it again would undo that code's
            # effects.
            self._resumed = None
        while self._epoch < count:
            collectives.report(self.model, "epoch", self._epoch)
            self._epoch_begins = True
            self._check_variables()
            with self._iteration():
                yield self._epoch
            for loader in self._loaders:
                loader.unused = False
            self._epoch += 1
        self._begin(ended=True)
        self.wait()
        collectives.report(self.model, "end", count)

    def _check_variables(self) -> None:
        self._variables.check(one.target for state in self._states for one in state.objects.values())

    def _iteration(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def enumerate(self, loader: Any) -> Iterator[tuple[int, Any]]:
        tracked = next((one for one in self._loaders if one.target is loader), None)
        if tracked is None:
            raise FailedPrecondition("enumerate() was given a loader that is not tracked", "pass it to track() first")
        return tracked.enumerate()

    def begin(self) -> None:
        """Mark the beginning of a step. Nothing is recorded if the step's backward pass has already started."""
        if not self.begun:
            self._warn_about_draws()
        self.iterations.marked()
        if self._style is LoopStyle.UNMARKED:
            fetched_first = self._current.batch_fetched and self._early is None
            self._style = LoopStyle.FETCH_THEN_MARK if fetched_first else LoopStyle.MARK_THEN_FETCH
        if (
            self._style is LoopStyle.FETCH_THEN_MARK
            and self._current.batch_fetched
            and self._current.phase is Phase.OPEN
        ):
            # The script fetched this step's batch before it marked the step. A restarted script fetches that batch
            # again before it enters the loop, so keep the state from before the fetch.
            self._current.before_fetch = self._current.record
        self._begin()

    def _begin(self, *, ended: bool = False) -> None:
        if not self._current.computing:
            self._current.phase = Phase.MARKED
            self._current.record = self._capture_beginning(
                self._resumed, previous=self._current.before_fetch, ended=ended
            )
            self._store()

    def _capture_beginning(self, resumed: Mapping[str, Any] | None, **more: Any) -> bytes:
        if not self.begun:
            self._check_names(self.followers)
        self.begun, self._followed = True, {}
        self.beginning()
        self._check_variables()
        for follower in self.followers:
            follower.beginning()
        if resumed is not None:
            self._load(resumed, sources=False)  # Undo the changes that the script made between track() and the loop.
        if self._current.marked or not self._was_marked:  # In a marked iteration, a later fetch begins nothing.
            self.iterations.begun()
            for state in self._states:
                state.carried.begin()
        self._current.record_sent = False
        return self._capture(explicit=True, **more)

    def _fetch(self, loader: TrackedLoader, batches: Pass) -> Any:
        if self._current.record is None and not self._current.computing:
            resumed = self._resumed
            if resumed is not None and resumed["explicit"] and resumed["previous"] is not None:
                resumed = self._decode(resumed["previous"])
            else:
                self._warn_about_epochs()
            self._current.record = self._capture_beginning(resumed)
        try:
            batch = loader.next(batches)
        except StopIteration:
            if self._current.phase is Phase.OPEN:
                self._current.record = None  # The step will begin in the next epoch, after the code between the epochs.
            elif self._current.phase is Phase.COMPUTING_UNMARKED:
                loader.ended_within_step()
            raise
        self._current.batch_fetched, self._followed = True, dict.fromkeys(self._followed, True)
        collectives.report(self.model, "fetch")
        return batch

    def _peeked(self) -> bool:
        """Forget a step's beginning that was only a look at a batch, and return True if it was one."""
        if peeked := self._epoch_begins and self._current.phase is Phase.OPEN and not self._current.record_sent:
            self._current.record, self._current.batch_fetched = None, False
        return peeked

    def _warn_about_draws(self) -> None:
        """Warn if a restarted script has drawn its first batch before the loop, as nanoGPT does."""
        modules = (type(one.target).__module__ for one in self.state.objects.values())
        # Our framework integrations restore their own batches.
        integration = any(name.startswith("paramserver.") and ".pytorch." not in name for name in modules)
        if self._restored is not None and not integration and not self._loaders and self._restored != self._digest():
            log.warning(
                "the script drew a batch or random numbers between track() and the loop, so step %d may use a "
                "different batch than before the restart; fetch each step's batches after the previous step(), and "
                "draw any other random numbers before track()",
                self.model.step,
            )

    def _warn_about_epochs(self) -> None:
        if self._resumed is not None and not self._counts_epochs:
            for loader in self._loaders:
                if loader.passes > 1 and not loader.sources.epoch:
                    message = "%s resumes in pass %d over its data; to count epochs, use optimizer.epochs(n)"
                    log.warning(message, loader.name, loader.passes)
                    self._resumes_later_pass = True

    def computing(self) -> None:
        """Note that a gradient was computed, and start storing the record while the backward pass continues."""
        # In a loop that marks its steps, a backward pass before the next mark still belongs to the last iteration.
        if self._current.computing or (self._was_marked and not self._current.marked):
            return
        for loader in self._loaders:
            loader.check_iterator()
        # If there are followers, this backward pass may belong to one of them. `before_step` then calls
        # `_check_batches` instead.
        if not self.followers:
            self._check_batches()
        self._current.start_computing()
        if self._current.record is not None and not self.followers:
            self._store()

    def _check_batches(self) -> None:
        if not self._current.batch_fetched and any(loader.passes for loader in self._loaders):
            raise FailedPrecondition(
                f"step {self.model.step} fetched no batch from the tracked loader, so a restart cannot repeat it",
                "fetch each step's batches after the previous step(), or do not track the loader; for a second step "
                "or a backward pass after step(), call optimizer.begin_step() first in each iteration",
            )
        if not self._current.batches_counted:
            self._current.batches_counted = True
            for loader in self._loaders:
                loader.count_batches()

    # --- the end of a step

    def stepping(self) -> None:
        """Find out whether the step that the script has called continues an iteration, and apply the rule to it."""
        current, iterations = self._current, self.iterations
        if not iterations.checked:
            return
        in_marked_loop = current.marked
        if not current.marked:
            current.place = stacks.current()
            in_marked_loop = iterations.is_in_marked_loop(current.place)
            may_continue = self._continuation.first_step is not None and not current.continues
            if may_continue and (in_marked_loop or iterations.follows_last_step(current.place)):
                self.wait()
                current.continues, current.within_marks, current.record_sent = True, in_marked_loop, False
        # With followers, `before_step` rejects a loop without a beginning.
        known = in_marked_loop or current.batch_fetched or self._counts_epochs or bool(self.followers)
        carries = self.state.carried.are_used()
        iterations.check_step(self.model.name, has_beginning=known, continues=current.continues, carries=carries)

    def before_step(self) -> None:
        """Wait until the record of this step is durable."""
        if self.superseded_by is not None:
            raise FailedPrecondition(
                f"the optimizers of models {self.model.name!r} and {self.superseded_by!r} step in turn but are tracked "
                "separately, so they could resume one step apart",
                "create all optimizers before the loop",
            )
        if self.followers and not self._current.within_marks:
            self._check_order()
            self._check_batches()
        self.begun = True
        self._current.start_computing()
        if self._current.record is None:
            self._current.record = self._capture_in_step()
        self._store()
        self.wait()

    def _check_order(self) -> None:
        """Raise FailedPrecondition unless the record was captured at the beginning of this loop iteration."""
        if self._early is None:
            self._early = set(self._followed)
        # A step normally begins at the first fetch after the previous step. A follower may step after this optimizer
        # and fetch its own batch. That fetch is then mistaken for the beginning of this optimizer's next step, so the
        # record is captured too early. `late` is True if this has happened.
        late = any(fetched and one not in self._early for one, fetched in self._followed.items())
        if self._current.record is None or (late and not self._current.marked):
            raise self._no_beginning(self.model)

    def _no_beginning(self, model: Model) -> FailedPrecondition:
        cause = f"with several optimizers, a restart could not find where step {model.step} of {model.name!r} begins"
        return FailedPrecondition(cause, _ONE_STEP)

    def before_step_of(self, follower: SecondaryOptimizer) -> None:
        """Wait until the current record is durable, so that a restart would repeat the follower's next step."""
        if not self.begun:
            raise self._no_beginning(follower.model)
        self._resumed = None
        if self._current.record is None or (self._style is not LoopStyle.UNMARKED and not self._current.marked):
            self._reset()  # The follower steps after this optimizer, so the previous record covers it.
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
        self._previous = None if self._current.marked or self._current.batch_fetched else self._sources()
        self._early = self._early or set()
        self._was_marked, self._epoch_begins = self._current.marked or self._current.within_marks, False
        self.iterations.stepped(self._current.place)
        if not self._current.continues and self._current.record is not None:
            self._continuation.began(self.model.step - 1, self._current.record)
        self._reset()

    def _reset(self) -> None:
        self._current, self._resumed = StepState(), None
        for loader in self._loaders:
            loader.step_done()

    # --- records

    def _sources(self) -> bytes:
        return _encode({"objects": self.state.sources(), "random": random_state(), "epoch": self._epoch})

    def _digest(self) -> bytes:
        """Return a digest of the sources and the random state, omitting the device list that a restart may change."""
        generators = {name: value for name, value in random_state().items() if name != "devices"}
        state = {"objects": self.state.sources(), "random": generators, "epoch": self._epoch}
        return digest([plain_data.dumps(state, "the tracked state", STATE_BYTES_MAX)])

    def _capture(self, *, explicit: bool, **more: Any) -> bytes:
        # A record would hide the missing state from the next restart.
        while self.missing:
            self.on_missing(self.missing[0])
            del self.missing[0]
        models = self.model, *(one.model for one in self.followers)
        state = {
            # Inside `step()`, the forward pass has already changed the buffers. Leave them out, because a restart
            # repeats that forward pass.
            **self.state.capture(buffers=explicit),
            "followers": [one.capture() for one in self.followers],
            "devices": self.state.devices(),
            "random": random_state(),
            "epoch": self._epoch,
            "explicit": explicit,
            "previous": None if explicit else self._previous,
            "sources": None if explicit else self._digest(),
            "limit": self.iterations.stored_limit,
            _READS_STEP: self._read_step_before or any(map(step_was_read, models)),
        }
        return _encode(state | more)

    def _store(self) -> None:
        if self._current.record_sent or self._current.record is None:
            return
        self.wait()
        self._put(self._to_store(STATE_BYTES_MAX))

    def _to_store(self, bytes_max: int) -> bytes:
        """Return this step's record, or that of the iteration's first step if this step continues the iteration."""
        current = self._current
        assert current.record is not None
        # An unmarked step may store its record before `step()` reveals its place, so earlier iterations must tell.
        if current.continues or (not current.marked and self.iterations.expects_another_step):
            return self._continuation.record(self.model.step, self._since_first_step(), bytes_max)
        return current.record

    def _since_first_step(self) -> dict[str, Any]:
        """Return what a restart needs to know about this iteration, besides the state at its beginning."""
        return {"limit": self.iterations.stored_limit}

    def _put(self, value: bytes) -> None:
        self._storing, self._current.record_sent = self._steps.put_record(KEY, value, self._timeout), True

    def store_again(self) -> None:
        """Forget that this step's record was stored, so that it is stored again.

        Call this after the model on the servers was replaced to install new initial weights. The new model has no
        records.
        """
        self._current.record_sent = False

    def wait(self) -> None:
        """Wait until the record that is being stored is durable. If storing fails, the next `step()` retries it."""
        storing, self._storing = self._storing, None
        if storing is not None:
            stored, self._current.record_sent = self._current.record_sent, False
            self._steps.result(storing)
            self._current.record_sent = stored


def _encode(state: dict[str, Any]) -> bytes:
    return plain_data.dumps(state, "the tracked state", STATE_BYTES_MAX, devices=True)
