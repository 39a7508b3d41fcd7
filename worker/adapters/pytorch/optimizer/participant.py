"""Defines `Participant`, the base class of the objects that do the work of a `DistributedOptimizer`.

The subclasses differ in how they transfer gradients and weights. This class holds the rules that they share, and the
logic of `track()`. It treats a single process as a process group of one.

If a loop has several optimizers, the first one to call `track()` stores the state of all of them. The others are called
its followers (`state/followers.py`).
"""

from __future__ import annotations

import abc
import contextlib
import logging
import sys
import threading
import weakref
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any

import torch
from torch.optim.lr_scheduler import ExponentialLR

from paramserver.errors import FailedPrecondition, InvalidArgument, ParameterServerError
from paramserver.model.spec import ModelSpec
from paramserver.worker.adapters.pytorch.common import internals, run_facts
from paramserver.worker.adapters.pytorch.common.connection import OptimizerClient
from paramserver.worker.adapters.pytorch.common.process_group import is_sharded, sharded_like
from paramserver.worker.adapters.pytorch.common.run_facts import data_digest
from paramserver.worker.adapters.pytorch.optimizer.gradients.all_reduce import AllReduce
from paramserver.worker.adapters.pytorch.optimizer.gradients.collector import GradientCollector, Scaling
from paramserver.worker.adapters.pytorch.optimizer.gradients.final_gradients import FinalGradients
from paramserver.worker.adapters.pytorch.optimizer.options import Options
from paramserver.worker.adapters.pytorch.optimizer.settings import OptimizerSettings
from paramserver.worker.adapters.pytorch.optimizer.state import missing, moments
from paramserver.worker.adapters.pytorch.optimizer.state.continuation import FIRST_STEP
from paramserver.worker.adapters.pytorch.optimizer.state.followers import SecondaryOptimizer
from paramserver.worker.adapters.pytorch.optimizer.state.tracking import Tracker
from paramserver.worker.adapters.pytorch.optimizer.weights import loading
from paramserver.worker.adapters.run_identity import DATA, RunIdentity, lacks_state
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.group import WorkerGroup

log = logging.getLogger("paramserver")

WEIGHTS_GONE = "%r repeats step %d to restore the tracked state; its loss differs because its weights are gone"
_STATELESS = SimpleNamespace(state_dict=dict, load_state_dict=lambda _: None)
_threads = threading.local()
"""`_threads.open` lists weak references to the participants that the current thread has created, oldest first."""


class Participant(abc.ABC):
    """Takes part in a training run on behalf of one `DistributedOptimizer`."""

    model: Model
    gradients: GradientCollector | FinalGradients | AllReduce
    _weights: Any
    _run: RunIdentity
    """The identity of the run. Only the first process of a group has it."""
    _opened_at: int
    _spec: ModelSpec
    _had_current_weights: bool

    def __init__(self, settings: OptimizerSettings, options: Options, group: WorkerGroup) -> None:
        self.settings, self.options, self._group, self._timeout = settings, options, group, options.timeout
        self.restored = False
        """Whether the script has restored its own state without `track`."""
        self.servers = options.servers
        """Where to read the optimizer state after `close`."""
        self.outdated = False
        """Whether the script has loaded an earlier checkpoint of this run, which the servers' state replaces."""
        self._imported: tuple[int, Mapping[Any, Any]] | None = None
        """The step and the state of the checkpoint from which this process started the model, until its first step."""
        self.tracker: Tracker | SecondaryOptimizer | None = None
        self.started = False
        """Whether this process has finished a step."""
        self._has_positions = False
        """Whether the steps carry positions, from which a restarted script resumes its data."""
        self._last_applied = self._applied = 0
        """After a restart, this rank repeats the steps until `_last_applied`, and pushes none below `_applied`."""
        self._checked = self._warned = self._announced = self._overrides_weights = self._left = False

    def join(self) -> None:
        """Register this participant with its thread, once the model is open.

        If another optimizer of the thread has called `track()` and has not begun its loop, this participant becomes a
        follower of that optimizer.
        """
        for other in self._neighbors():
            if isinstance(other.tracker, Tracker) and not other.tracker.begun:
                self._follow(other, other.tracker)
        _threads.open = [*(one for one in getattr(_threads, "open", ()) if one() is not None), weakref.ref(self)]

    def leave(self) -> None:
        self._left = True

    @property
    def _is_open(self) -> bool:
        return not self._left and not (isinstance(self.model, Model) and steps_of(self.model).closed)

    def _neighbors(self) -> list[Participant]:
        """Return the other open participants that belong to this thread and have the same rank."""
        found = (one() for one in getattr(_threads, "open", ()))
        return [one for one in found if one and one is not self and one._is_open and one.model.rank == self.model.rank]

    def _follow(self, lead: Participant, tracker: Tracker) -> None:
        if self.options.elastic or lead.options.elastic:
            raise FailedPrecondition(
                "track() cannot resume several optimizers in elastic training, which continues without this rank",
                "use a fixed number of ranks, or put all parameters into one optimizer with several groups",
            )
        self._check_before_first_step()
        self.check_run(RunIdentity.require_hyperparameters)
        follower = SecondaryOptimizer(tracker, self._new_tracker({}), self.rewind_to)
        tracker.add(follower)
        self.tracker = self.gradients.tracker = follower
        self._checked = False

    def track(self, objects: dict[str, Any]) -> None:
        # The optimizers are stored anyway, and their state dicts would download the moments in every step.
        stored = {id(one) for own in (self, *self._neighbors()) for one in (own.settings.owner, *own.settings.members)}
        given = {name: _STATELESS if id(one) in stored else one for name, one in objects.items() if one is not None}
        if isinstance(self.tracker, SecondaryOptimizer) and self.tracker.track(given):
            return
        if self.tracker is not None or self.started:
            raise FailedPrecondition("track() was called twice, or after a step", "call it once, before the loop")
        self._check_before_first_step()
        model = self.model
        self.check_run(lambda run: _check_tracked(run, given))
        tracker = self._new_tracker(given)
        tracker.on_missing = self._on_missing
        tracker.iterations.checked = not (self.options.asynchronous or self.options.elastic)
        try:
            step, state = (None if self._imported else tracker.find()) or (model.step, None)
            if state is not None and FIRST_STEP in state:
                self.rewind_to(step)
            elif step < model.step:
                self.rewind_to(step)
                # This rank has not submitted a later step, so the servers still have the result of the repeated one.
                self._applied = 0
            tracker.start(state)
            for other in self._neighbors():
                if other.tracker is None:
                    other._follow(self, tracker)
                elif isinstance(other.tracker, Tracker):
                    other.tracker.superseded_by = model.name
        except BaseException:
            tracker.close()
            raise
        self.tracker, self._checked = tracker, False
        self.gradients.tracker = tracker
        tracker.announce()
        self.announce()

    def announce(self) -> None:
        """Print the step at which a restarted worker resumes, once."""
        if self._opened_at and not self._announced and self._group.leads:
            model = self.model
            print(f"paramserver: rank {model.rank} resumes {model.name!r} at step {model.step}", file=sys.stderr)
        self._announced = True

    @property
    def held_model(self) -> Model | None:
        """The model, in the process that holds the rank. It is None in the other processes of a group."""
        return getattr(self.model, "real", self.model) if self._group.leads else None

    def report_device(self) -> None:
        parameters = (one for group in self.settings.param_groups for one in group["params"])
        if (model := self.held_model) is not None:
            steps_of(model).meter.device = next((str(one.device) for one in parameters), "")

    def check_scalars(self, scalars: Mapping[str, Any]) -> Callable[[], None] | None:
        """Return the function that records the scalars once the step is done. Raises InvalidArgument.

        The scalars cannot accompany the push, because an optimizer on the workers pushes after its step.
        """
        if (model := self.held_model) is None:
            return None
        recorder = steps_of(model).meter.scalars
        values = recorder.check(scalars)
        return lambda: recorder.add(self.model.step - 1, values)

    def tensors(self) -> dict[str, torch.Tensor]:
        """Return what a rehearsal compares. A table's rows stay on the servers, so its gradient represents them."""
        tables = {f"table {at} gradient": one.grad for at, one in enumerate(getattr(self._weights, "placeholders", ()))}
        return tables | {one.name: self._weights.tensor(one.name) for one in self._spec.tensors}

    def flush(self) -> None:
        """Wait until the servers have the result of the last step."""
        if self.tracker is not None:
            self.tracker.wait()

    def begin_step(self) -> None:
        if self.tracker is None:
            self.announce()
            self._check_before_first_step()
        else:
            self.tracker.begin()

    def _check_before_first_step(self) -> None:
        if not self.started and not self._checked:
            self._check_weights(may_restore=True)
            self._checked = True

    @property
    def processes(self) -> int:
        """The number of processes that share the global batch."""
        return self.model.spec.ranks

    @property
    def waiting(self) -> bool:
        """Whether a step has been submitted and has not finished."""
        return self.gradients.waiting

    @abc.abstractmethod
    def step(self, scaling: Scaling | None, timeout: float | None) -> bool:
        """Run the step, or continue a step that timed out.

        Return False if a GradScaler overflow skips the step on this rank only.
        """

    def use_positions(self) -> None:
        """Prepare for steps that carry a position in a stream. Raises FailedPrecondition if they cannot."""
        raise FailedPrecondition(
            "stream() and step(position=) need an optimizer that runs on the servers, and one process per rank",
            "use SGD, Adam, AdamW, Adagrad or RMSprop, without DDP or FSDP2",
        )

    def step_at(self, position: Any, scaling: Scaling | None, timeout: float | None) -> bool:
        """Like `step`. The position is None unless `use_positions` has succeeded."""
        return self.step(scaling, timeout)

    def _before_step(self) -> list[str]:
        """Check a step that the servers will apply, store the tracked state, and return the changed buffers."""
        buffers = self._check_weights(may_restore=False)
        if not self.started:
            self._group.decide(self._check_resumed)
        self._store_record()
        return buffers

    def _store_record(self) -> None:
        if self.tracker is not None:
            self.tracker.stepping()
            self.tracker.before_step()

    def _stepped(self, *, identical: bool) -> None:
        self.started, self._imported = True, None
        if self._group.leads:
            self._warn_if_identical(identical)
            self._run.stepped()

    def _warn_if_identical(self, identical: bool) -> None:
        model = self.model
        if identical and not self._warned:
            self._warned = True
            log.warning(
                "all ranks of model %r sent identical gradients in step %d, so they probably use the same batches; "
                "give each rank its own data with a DistributedSampler, paramserver.transformers.Trainer or "
                "paramserver.lightning.ParamServerStrategy",
                model.name,
                model.step - 1,
            )

    def check_run(self, check: Callable[[RunIdentity], None]) -> None:
        """Call `check` in the process that holds the rank. If it fails, raise its error in all processes."""
        self._group.decide(lambda: check(self._run))

    @abc.abstractmethod
    def no_sync(self) -> contextlib.AbstractContextManager[None]: ...

    @abc.abstractmethod
    def _new_tracker(self, objects: dict[str, Any]) -> Tracker: ...

    # --- repeating steps after a restart

    def rewind_to(self, step: int) -> None:
        """Go back to a step that the servers have applied, so that the script repeats it and the code after it.

        The servers may still have the weights of the last applied step. Pushing that step again only fetches its
        result. Earlier steps are *passed over*: the script computes them with the oldest weights that remain.
        """
        model = self.model
        self._applied = model.step - 1 if self._load_previous() else model.step
        if step < self._applied and self._group.leads:
            log.warning(WEIGHTS_GONE, model.name, step)
        self._last_applied = model.step - 1
        self._seek(step)
        self.gradients.replaying = True

    def _load_previous(self) -> bool:
        """Set the module to the weights before the last applied step, and return False if they are gone."""
        raise NotImplementedError

    def _seek(self, step: int) -> None:
        """Make `step` the model's next step."""
        raise NotImplementedError

    def _pass_over(self) -> bool:
        """Finish a repeated step without pushing it, because the servers may no longer have its result."""
        self._store_record()
        self.gradients.discard()
        self._seek(self.model.step + 1)
        if self.model.step == self._applied:
            self.gradients.replaying = self.model.step == self._last_applied
            self.broadcast_parameters()  # Undo the changes that the repeated forward passes made to the buffers.
        return True

    # --- the script's own checkpoints

    def _hyperparameters(self) -> dict[str, object]:
        """Return the initial hyperparameters. They are unknown if the script has loaded a checkpoint."""
        optimizer = self.settings.optimizer
        if not self.settings.grouped or any(moments.was_used(one.state) for one in self.settings.members):
            return {}
        return run_facts.hyperparameters(optimizer.param_groups)

    @property
    def fresh(self) -> bool:
        """Whether the model has made no step."""
        return self._imported is not None or not (self.started or self._opened_at)

    @property
    def has_moments(self) -> bool:
        return any(moments.keys_of(self._spec, group) for group in self.settings.param_groups)

    @property
    @abc.abstractmethod
    def _own_client(self) -> Client | None: ...

    def read_state(self) -> dict[Any, Any] | None:
        """Download the servers' optimizer state by parameter, or warn and return None. It makes no collective call."""
        model, parameters, checkpoint, gone = self.model, self._weights.parameters, None, False
        try:
            if model.step and self.has_moments and parameters:
                servers = (None if self._left else self._own_client) or self.servers
                with contextlib.closing(OptimizerClient(servers, self._timeout, self.settings.TIMEOUT_S)) as connection:
                    checkpoint = connection.client._read_dense(model.name, model.step, self._timeout)
        except ParameterServerError as error:
            # A restarted rank may be repeating a step that the servers have left. An error would end every restart.
            if not isinstance(error, FailedPrecondition):
                raise
            message = (
                "the optimizer state of step %d is unavailable (%s), so a state_dict() saved now lacks the moments"
            )
            log.warning(message, model.step, error.cause)
            if not internals.in_distributed_checkpoint():
                return None
            gone = True  # Loading needs tensors to write into. NaN keeps them from passing for real moments.
        found, groups = {}, self.settings.param_groups
        for name, entry in moments.entries(self._spec, checkpoint, groups, lambda name: parameters[name].requires_grad):
            for key in entry.keys() - {"step"} if gone else ():
                entry[key].fill_(torch.nan)
            # Keep the copy out of GPU memory, unless the original optimizer may now step with it.
            if is_sharded(parameters[name]) or self._left:
                entry |= {key: sharded_like(parameters[name], one) for key, one in entry.items() if key != "step"}
            found[parameters[name]] = entry
        return found

    def start_from(self, step: int, state: Mapping[Any, Any]) -> None:
        """Make a model that has made no step continue at `step`, from the module's weights and this state."""
        if not (self._replaceable and self.settings.grouped):
            raise InvalidArgument(
                "a checkpoint's step and moments cannot be loaded into a model that has tables, is asynchronous, or "
                "has no parameter groups",
                "load only the module's weights, or use `paramserver model load`",
            )
        if self.tracker is not None:
            self.tracker.wait()
        self._import(step, {name: state[one] for name, one in self._weights.parameters.items() if one in state})
        self._imported, self.restored = (step, state), True
        if self.tracker is not None:
            self.tracker.store_again()

    @abc.abstractmethod
    def _import(self, step: int, state: Mapping[str, Any]) -> None: ...

    def first_step(self) -> int:
        """Return the step of the checkpoint from which the run started, or 0."""
        return self._group.decide(lambda: loading.first_step(getattr(self.model, "real", self.model), self._timeout))

    def accept_checkpoint(self, step: int, *, own: bool) -> bool:
        """Return whether to load a checkpoint of `step`, or to ignore it. `own` is True if this run wrote it.

        Raises:
            FailedPrecondition: The checkpoint is newer than the model, or belongs to another run.
        """
        current = self.model.step
        if step == current and not self.gradients.replaying:
            self.restored = True
            return True
        if (
            step > current + self.gradients.replaying
            or self.started
            or not (own or step >= current or step == self.first_step())
        ):
            raise FailedPrecondition(
                f"the checkpoint of step {step} is {'older' if step < current else 'newer'} than model "
                f"{self.model.name!r}, which is at step {current} on the servers",
                "to start from the checkpoint, use a new model name; to resume from the servers, do not load it",
            )
        self._overrides_weights = own or step >= current
        self.outdated, self._checked = True, False
        log.warning(
            "model %r resumes from the servers, not from the loaded checkpoint of step %s", self.model.name, step
        )
        return False

    def accept_earlier_load(self, updates: int) -> None:
        """Handle a checkpoint that the script loaded before it wrapped the optimizer, which has no stamp any more."""
        if self._had_current_weights:
            self.restored = True
        else:
            self.accept_checkpoint(updates, own=True)

    # --- a restart that lacks state

    def _check_resumed(self) -> None:
        """Raise FailedPrecondition if the script resumes a run, but its loop or its schedule would start again."""
        model, accepted = self.model, not self.options.exact_resume
        if not (self._opened_at and model.step) or self.restored:
            return
        resumes = f"model {model.name!r} resumes at step {model.step}"
        hint = "call optimizer.track(scheduler=scheduler, ...) before the loop"
        if self._schedule_restarts():
            cause = f"{resumes} without a tracked scheduler, so its learning rate schedule would start again"
            lacks_state(cause, hint, accepted=accepted)
        if self._loop_restarts():
            lacks_state(
                f"{resumes}, but the loop has not read that step, so it would train the finished steps again",
                "call track(), and loop over optimizer.model.steps(n) or optimizer.epochs(n)",
                accepted=accepted,
            )
        elif self.tracker is None and self.settings.grouped and not self._has_positions:
            message = "%s without track(): the script must restore its schedule, data and random state itself; or %s"
            log.warning(message, resumes, hint)

    def _schedule_restarts(self) -> bool:
        settings, tracker = self.settings, self.tracker
        scheduled = settings.grouped and "initial_lr" in settings.param_groups[0]
        if tracker is None and settings.grouped:
            return scheduled
        if not (scheduled or internals.has_scheduler(settings.owner)):
            return False
        if tracker is not None and missing.may_hold_scheduler(tracker.targets):
            return False
        found = missing.unstarted_schedulers([settings.owner, *settings.members])
        # The only state of an ExponentialLR is the rate, which `track()` restores.
        return any(tracker is None or type(one) is not ExponentialLR for one in found)

    def _loop_restarts(self) -> bool:
        if self._has_positions or self.options.joins or self._run.continued:
            return False
        if any(missing.step_was_read(one.model) for one in (self, *self._neighbors())):
            return False
        return self.tracker is None or self.tracker.lacks_position

    def _on_missing(self, state: missing.Missing) -> None:
        lacks_state(*state, accepted=self.restored or self.options.joins or not self.options.exact_resume)

    # --- weights that were changed outside a step

    def _check_weights(self, *, may_restore: bool) -> list[str]:
        """Handle tensors that the script changed outside `step()`, and return the names of the changed buffers.

        Parameters that were changed before the model's first step become its initial weights. A restarted script may
        load those initial weights again. If it has done so and `may_restore` is True, the module is reset to the
        servers' weights.

        Raises:
            FailedPrecondition: A parameter was changed in any other way, and the step would overwrite the change.
        """
        parameters, buffers = self._weights.changed()
        if not parameters:
            return buffers
        if self._imported is not None:
            self.start_from(*self._imported)
            return buffers
        if self._replaceable:
            self._make_initial(parameters)
            if self.tracker is not None:
                self.tracker.store_again()
            return buffers
        if may_restore and (self._overrides_weights or self._were_loaded_before(parameters)):
            self._reset_weights()
            return []
        raise loading.changed_error(parameters, self.model.step)

    @property
    def _replaceable(self) -> bool:
        """Whether replacing the model loses no step. In asynchronous training, other ranks may have made steps."""
        return self.fresh and not self.options.asynchronous

    @abc.abstractmethod
    def _make_initial(self, parameters: list[str]) -> None:
        """Replace the model on the servers with one that starts from the module's weights."""

    @abc.abstractmethod
    def _were_loaded_before(self, parameters: list[str]) -> bool: ...

    @abc.abstractmethod
    def _reset_weights(self) -> None:
        """Set the module to the weights that it last received from the servers."""

    @abc.abstractmethod
    def broadcast_parameters(self) -> None: ...

    @abc.abstractmethod
    def broadcast_buffers(self, module: torch.nn.Module) -> None: ...

    @abc.abstractmethod
    def close(self) -> None: ...


def _check_tracked(run: RunIdentity, objects: dict[str, Any]) -> None:
    # Compare the script's hyperparameters with the stored hyperparameters now. Restoring the tracked state will
    # overwrite the script's values.
    run.require_hyperparameters()
    if loaders := [one for _, one in sorted(objects.items()) if issubclass(type(one), torch.utils.data.DataLoader)]:
        run.expect({DATA: data_digest(*loaders)})
