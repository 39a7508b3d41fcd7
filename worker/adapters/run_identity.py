"""Distinguishes a restart from a new run that reuses a model's name, such as the next trial of a sweep.

After its first new step, each rank stores some facts about itself on the servers. The facts are its command line, and
the settings and data that its framework adapter reports. If a process opens a model that has already made steps, it
compares its own facts with the stored facts. Comparing the initial weights is not enough, because many scripts do not
seed them. `docs/guide/libraries.md` lists the rules.

A model name that is derived from the facts would silently restart a changed script from step 0. The launcher's restart
count is no evidence, because the launcher also restarts a trial that was rejected.
"""

from __future__ import annotations

import json
import logging
import os
import site
import sys
import sysconfig
import threading
import weakref
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import numpy as np

from paramserver.common.checksum import digest
from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition, ParameterServerError
from paramserver.model.spec import Mode
from paramserver.wire.records import RUN_KEY
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model, steps_of

log = logging.getLogger("paramserver")

RESUME = "PARAMSERVER_RESUME"
COMMAND = "the command line"
DATA = "the training data"
REOPENED = "this process has opened it before, and would now replace a new model with the trained weights"

_NEWEST = 1 << 62
_WORKERS_KEPT = 16
"""If workers do not have fixed ranks, each rank stores the facts of up to this many workers."""
_SHOWN_CHARACTERS_MAX = 40
_HIDDEN = "#"

Facts = dict[str, str]


class _Opening(NamedTuple):
    model: int
    initial: bytes
    handle: weakref.ref[Model]


class _Openings(threading.local):
    """The models that this thread has opened. The list is per thread, because each thread may be a worker."""

    def __init__(self) -> None:
        self.first: dict[tuple[str, str, int | None], _Opening] = {}


_openings = _Openings()


def resume_is_forced() -> bool:
    return os.environ.get(RESUME, "") not in ("", "0")


def reject(name: str, reason: str) -> NoReturn:
    raise FailedPrecondition(
        f"model {name!r} on the servers belongs to an earlier run: {reason}",
        f"pass another name= for each fold or trial; to continue the earlier run on purpose, set {RESUME}=1",
    )


def lacks_state(cause: str, hint: str, *, accepted: bool) -> None:
    """Raise FailedPrecondition for a restart that lacks state. If that is `accepted`, only log a warning."""
    if not accepted:
        raise FailedPrecondition(cause, f"{hint}; to continue regardless, pass exact_resume=False")
    log.warning("%s; %s", cause, hint)


def command_line() -> Facts:
    """Return a hash of the arguments of the user's script.

    Return no facts for an installed program, such as a notebook kernel or a Ray worker, because its arguments do not
    describe the run.
    """
    script = getattr(sys.modules["__main__"], "__file__", None)
    installed = [*site.getsitepackages(), site.getusersitepackages(), sysconfig.get_path("scripts")]
    if script is None or any(Path(script).resolve().is_relative_to(Path(one).resolve()) for one in installed):
        return {}
    return {COMMAND: _hidden(repr(sys.argv[1:]).encode())}  # The arguments may contain secrets.


def _hidden(value: bytes) -> str:
    return _HIDDEN + digest([value])[:8].hex()


def _fact(value: object) -> str:
    text = repr(value)
    return _hidden(text.encode()) if isinstance(value, bytes) or len(text) > _SHOWN_CHARACTERS_MAX else text


class RunIdentity:
    """The facts of one worker, and the checks that compare them with those of the stored run."""

    def __init__(
        self,
        client: Client,
        model: Model,
        hyperparameters: Mapping[str, object],
        initial: bytes,
        is_current: Callable[[], bool],
        timeout: float | None,
        position: Callable[[], int] | None = None,
    ) -> None:
        """Read the stored facts of the run.

        Args:
            hyperparameters: The script's initial hyperparameters, by the names to show in errors.
            initial: A digest of the weights that the script had before it opened the model.
            is_current: Returns whether those weights equal the run's newest weights.
            position: Returns the run's step or round. The default returns `model.step`.
        """
        self._model, self._steps, self._timeout = model, steps_of(model), timeout
        self._initial, self._is_current = initial, is_current
        self._fixed = model.spec.mode in (Mode.FIXED, Mode.SSP)
        """Whether each rank always belongs to the same worker."""
        self._key = client.cluster, model.name, model.rank if self._fixed else None
        self._position = position or (lambda: model.step)
        self._opened_at = self._position()
        self._facts = command_line()
        self._hyperparameters = list(hyperparameters)
        self.note(hyperparameters)
        self._recorded = False
        earlier = _openings.first.get(self._key)
        self._earlier = earlier if self._opened_at and earlier and earlier.model == self._model_id else None
        self._stored = self._read() if self._opened_at else []
        self._remember()
        self._steps.when_finished = self.check_finished
        others = (one for one in self._steps.description.ranks if one.held and one.rank != model.rank)
        self._joins_others = not self._fixed and any(others)
        if self._active and not self._joins_others and self._differences(COMMAND):
            message = "model %r resumes a run that had other arguments; pass another name= to start a new run"
            log.warning(message, model.name)

    @property
    def _model_id(self) -> int:
        return self._steps.description.model

    @property
    def _active(self) -> bool:
        """Whether the checks apply.

        They apply if the model had already made steps when this process opened it, and this process has not trained it
        further. Setting `PARAMSERVER_RESUME` turns them off.
        """
        return 0 < self._opened_at >= self._position() and not self._recorded and not resume_is_forced()

    @property
    def reopened(self) -> bool:
        """Whether this thread has opened the run before, and opening it again has overwritten the script's weights.

        That happens if the script's weights differed from the run's newest weights.
        """
        return self._earlier is not None and not self._is_current()

    @property
    def continued(self) -> bool:
        """Whether this thread has trained the run before and still had its weights, so that this is no restart."""
        return self._earlier is not None and self._is_current()

    def _remember(self) -> None:
        _openings.first[self._key] = self._earlier or _Opening(self._model_id, self._initial, weakref.ref(self._model))

    # --- facts from the adapter

    def note(self, facts: Mapping[str, object]) -> None:
        """Add facts that may change when a run is continued. Only `check_finished` and `check_unaware` use them."""
        self._facts |= {label: _fact(value) for label, value in facts.items()}

    def expect(self, facts: Mapping[str, object]) -> None:
        """Add facts that should be the same after a restart, such as the training data.

        An unseeded script may still change them, so a difference alone only logs a warning.

        Raises:
            FailedPrecondition: The facts differ, and there is a second sign of a new run. Either the command line
                differs too, or this thread opened the run before.
        """
        self.note(facts)
        if self._active and self._fixed and (found := self._differences(*facts)) and not self._is_current():
            if self._earlier is not None or self._differences(COMMAND):
                reject(self._model.name, found)
            log.warning("model %r resumes although %s; pass another name= for a new run", self._model.name, found)

    # --- checks

    def require_hyperparameters(self) -> None:
        """Raise FailedPrecondition if resuming would overwrite hyperparameters that the script has changed."""
        if self._active and self._fixed and not self._is_current():
            if found := self._differences(*self._hyperparameters):
                reject(self._model.name, found)

    def check_finished(self) -> None:
        """Handle a script with no steps left. Raise FailedPrecondition unless the same script created the run."""
        if not self._active:
            return
        if found := self._differences(*self._facts):
            reject(self._model.name, f"it has no step left to train, and {found}")
        # This thread may have opened the run before. If the data, the settings and the initial weights are all equal,
        # the script is repeating the same run, which is allowed. If the adapter reported no data, the script may be
        # training another cross-validation fold, so this does not count as a repetition.
        repeats = self._earlier is not None and self._earlier.initial == self._initial and DATA in self._facts
        if not repeats and self.reopened:
            reject(self._model.name, REOPENED)

    def check_unaware(self) -> None:
        """Check a script that ignores the run's current step, and therefore may not know that it is resuming.

        Raises:
            FailedPrecondition: This is not a restart of the script that created the run.
        """
        if not self._active:
            return
        earlier = self._earlier and self._earlier.handle()
        if (self._fixed or earlier is None or steps_of(earlier).closed) and self.reopened:
            reject(self._model.name, REOPENED)
        labels = [
            one for one in self._facts if self._fixed or one != COMMAND
        ]  # A new elastic worker may have its own arguments.
        if not self._joins_others and (found := self._differences(*labels)):
            reject(self._model.name, found)

    def _differences(self, *labels: str) -> str:
        """Describe how the facts named by `labels` differ from the stored facts. Return "" if they match.

        If the facts of several workers are stored, compare with the most similar worker.
        """

        def compare(stored: Facts) -> list[str]:
            pairs = ((one, stored[one], self._facts[one]) for one in labels if one in stored and one in self._facts)
            return [
                f"{label} differs" if _HIDDEN in (old[0], new[0]) else f"{label} was {old} and is now {new}"
                for label, old, new in pairs
                if old != new
            ]

        fewest: list[str] = min(map(compare, self._stored), key=len, default=[])
        return listed(fewest)

    # --- the record

    def _read(self) -> list[Facts]:
        if self._fixed:
            return self._read_rank(self._model.rank or 0)
        _, index = self._steps.get_record(_NEWEST, "", 0, self._timeout)
        return [facts for one in index if one.key == RUN_KEY for facts in self._read_rank(one.rank)]

    def _read_rank(self, rank: int) -> list[Facts]:
        record, _ = self._steps.get_record(_NEWEST, RUN_KEY, rank, self._timeout)
        return [] if record is None else list(json.loads(record.value))

    def stepped(self) -> None:
        """Store the facts after the first new step. Server errors are only logged, because the step is complete."""
        if self._recorded or self._position() <= self._opened_at:
            return
        self._recorded = True
        # Remember the model again. If the script loaded weights before the first step, the model now has a new ID.
        self._remember()
        if self._facts in self._stored:
            return
        try:
            others = [] if self._fixed else self._read_rank(self._model.rank or 0)[1 - _WORKERS_KEPT :]
            value = json.dumps([*others, self._facts]).encode()
            self._steps.result(self._steps.put_record(RUN_KEY, value, self._timeout))
        except ParameterServerError as error:
            log.debug("the facts of the run %r were not stored: %s", self._model.name, error)


def identify_by_weights(client: Client, model: Model, initial: Mapping[str, Any], timeout: float | None) -> RunIdentity:
    """Return the identity of a run whose initial weights come from an explicit seed, as in JAX.

    Raises:
        FailedPrecondition: The model belongs to another run. The handle is then closed.
    """

    def digest_of(weights: Mapping[str, Any]) -> bytes:
        return digest(np.ascontiguousarray(weights[name]).reshape(-1).data.cast("B") for name in sorted(initial))

    own = digest_of(initial)
    try:
        run = RunIdentity(client, model, {}, own, lambda: digest_of(model.pull(timeout=timeout)) == own, timeout)
        run.expect({"the initialization": own})
        if run.reopened:
            log.warning("model %r resumes at step %d, but %s", model.name, model.step, REOPENED)
    except BaseException:
        model.close()
        raise
    return run
