"""Stores the weights of the moment in which a script calls `keep()` or `keep_best()` (J12 kept-versions).

That moment is within an iteration, so a restart does not resume from such a version. If the weights are still the same
at the next boundary, the names move to that boundary's version, from which a fork or a rollback continues exactly.

Uploading only when the loop ends would lose the milestone if the process is killed. Resuming from such a version would
silently skip the rest of the iteration, such as a scheduler's step.
"""

from __future__ import annotations

import logging
import math
import shlex
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from paramserver.errors import FailedPrecondition, Gone, InvalidArgument, ParameterServerError, ResourceExhausted
from paramserver.worker.adapters.pytorch.run.job.ballots import ALONE, SKIPPED, Ballots
from paramserver.worker.adapters.pytorch.run.job.uploads import BACKOFF, may_pass
from paramserver.worker.adapters.pytorch.run.store.upload import Destination, Draft, Label
from paramserver.worker.group import WorkerGroup
from paramserver.worker.publish.runs.history import BEST, Version
from paramserver.worker.transport.retry import Backoff
from paramserver.worker.types.spec import check_name

log = logging.getLogger("paramserver")


@dataclass(frozen=True, slots=True)
class Request:
    """One call of `keep()` or `keep_best()`. `sign` is 1 if a lower metric is better, and -1 otherwise."""

    name: str
    metric: float | None = None
    sign: int = 1

    @classmethod
    def named(cls, name: str) -> Request:
        check_name("name", name)
        if name.isdecimal() or name == BEST:
            raise InvalidArgument(f"{name!r} cannot name a milestone", f"use a name that is not a number or {BEST!r}")
        return cls(name)

    @classmethod
    def best(cls, value: float, mode: str) -> Request:
        if mode not in ("min", "max"):
            raise InvalidArgument(f"mode={mode!r}", 'expected "min" or "max"')
        return cls(BEST, float(value), 1 if mode == "min" else -1)

    def replaces(self, old: Version | None, step: int) -> bool:
        if self.metric is None or old is None or old.metric is None:
            return math.isfinite(self.metric or 0)
        # A job that was killed before the next boundary repeats the iteration, and may then complete the milestone.
        again = (old.metric, old.step, old.resumable) == (self.metric, step, False)
        return again or -math.inf < self.sign * self.metric < self.sign * old.metric


def check_storage(to: Destination) -> None:
    if to.location is None:
        raise FailedPrecondition(f"run {to.name!r} is stored on the servers, which keep no milestones", "pass storage=")


class Milestones:
    """`weights` fingerprints this rank's weights. If they are `replicated`, rank 0 has all of them."""

    def __init__(
        self, to: Destination, group: WorkerGroup, ballots: Ballots, weights: Callable[[], str], *, replicated: bool
    ) -> None:
        self._to, self._group, self._ballots, self._weights, self._replicated = to, group, ballots, weights, replicated
        self.label = Label()
        """The names that may move to the next boundary's version. Rank 0's names count."""
        self._kept: str | None = None
        """The fingerprint of their weights."""

    def report_later(self, step: int, moved: str | None = None) -> None:
        """Warn about the milestones after `step`, at which the job begins or to which it has `moved` that name."""
        message = "run %r is at step %d, but its milestone %r has step %d; %s"
        for one in self._to.store.versions if self._group.leads else ():
            for name in (name for name in one.names if one.step > step and moved in (None, name)):
                version = shlex.quote(f"{self._to.name}@{name}")
                advice = f"to continue from there, use `paramserver model rollback {version}`"
                log.warning(message, self._to.name, step, name, one.step, "this call replaces it" if moved else advice)

    def keep(
        self,
        request: Request,
        step: int,
        copy: Callable[[WorkerGroup], Draft],
        idle: Callable[[], object],
        *,
        repeated: bool,
    ) -> None:
        """Return when the milestone is durable. A `repeated` call has already been made before a restart.

        `copy` copies the state of a group's ranks, and `idle` waits for the upload in the background.
        """
        check_storage(self._to)

        def wanted() -> bool:
            old = next((one for one in self._to.store.versions if request.name in one.names), None)
            return not (repeated and old) and request.replaces(old, step)

        way = self._ballots.meet(request.name, wanted if self._replicated else None)
        group = WorkerGroup() if way == ALONE else self._group
        if way == SKIPPED or (way != ALONE and not group.decide(wanted)):
            return
        if len(set(group.collect(lambda: request.name))) > 1:
            raise FailedPrecondition("the ranks passed different names to keep()", "pass the same name on every rank")
        idle()
        self.report_later(step, request.name)
        weights, label = self._weights(), Label((request.name,), request.metric)
        if (way != ALONE or self._group.leads) and self._store(group, label, step, weights, copy):
            return
        names, metric = self.label if weights == self._kept else Label()
        self.label = Label(tuple({*names, request.name}), metric if request.metric is None else request.metric)
        self._kept = weights

    def _store(
        self, group: WorkerGroup, label: Label, step: int, own: str, copy: Callable[[WorkerGroup], Draft]
    ) -> bool:
        """Return whether a restart can resume from the version that has the name."""
        to, weights, deadline = self._to, group.collect(lambda: own), time.monotonic() + self._to.timeout

        def stored() -> bool | None:
            if (newest := to.listed()) is None or newest[0].step != step:
                return None
            return newest[1].resumable if newest[0].position.get("weights", [])[: len(weights)] == weights else None

        resumable = group.decide(stored)
        draft = replace(copy(group), label=label, resumable=False) if resumable is None else None
        backoff = Backoff(BACKOFF)
        while True:
            try:
                to.rename(to.watch(group), label) if draft is None else to.upload(to.watch(group), draft)
                return bool(resumable)
            except ParameterServerError as error:
                final = isinstance(error, ResourceExhausted | InvalidArgument | Gone | FailedPrecondition)
                if final or not may_pass(error) or not group.decide(lambda: time.monotonic() < deadline):
                    raise
                if group.leads:
                    log.warning("run %r could not store %r, and tries again: %s", to.name, label.names[0], error.cause)
                time.sleep(backoff.next_s())

    def unchanged(self) -> bool:
        """Return, at one boundary only, whether this rank still has the weights of `label`."""
        kept, self._kept = self._kept, None
        return kept is not None and kept == self._weights()
