"""One rank's side of a run. It restores the state, and carries out what the ranks decide at each boundary."""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from paramserver.errors import FailedPrecondition, InvalidArgument, ParameterServerError
from paramserver.worker.adapters.pytorch.resume.probe import Probe
from paramserver.worker.adapters.pytorch.run.job import groups, outcome
from paramserver.worker.adapters.pytorch.run.job.ballots import SAME_STEPS, Ballots
from paramserver.worker.adapters.pytorch.run.job.decision import Action, Vote, convenes, decide, is_scheduled
from paramserver.worker.adapters.pytorch.run.job.loader_shield import SIGNALS
from paramserver.worker.adapters.pytorch.run.job.milestones import Milestones, Request
from paramserver.worker.adapters.pytorch.run.job.opening import Opening, connect
from paramserver.worker.adapters.pytorch.run.job.options import Options, check_arguments
from paramserver.worker.adapters.pytorch.run.job.pacing import Pacer
from paramserver.worker.adapters.pytorch.run.job.signals import Notices, Pulse
from paramserver.worker.adapters.pytorch.run.job.uploads import Uploads
from paramserver.worker.adapters.pytorch.run.state.capture import Captured, Copier
from paramserver.worker.adapters.pytorch.run.state.state import RunState
from paramserver.worker.adapters.pytorch.run.state.witness import Witness
from paramserver.worker.adapters.pytorch.run.store.slots import leave_note
from paramserver.worker.adapters.pytorch.run.store.upload import Draft, Label
from paramserver.worker.adapters.run_identity import RESUME
from paramserver.worker.api.client.client import Client, replicas_per_group
from paramserver.worker.group import WorkerGroup
from paramserver.worker.publish.runs.manifest import Manifest, Position
from paramserver.worker.tracking import missing

log = logging.getLogger("paramserver")

CLOSE_S = 2.0
LEAVE_S = 60.0
"""How long a rank that has left its loop early waits for the others, which may be waiting for it in the next step."""
_open: dict[tuple[str, frozenset[str]], Job] = {}
"""The jobs of this process, by their name and their servers or storage."""


class Job:
    """All ranks must make the same calls in the same order."""

    state: RunState

    def __init__(
        self,
        name: str,
        servers: str | Sequence[str] | Client | None,
        every: int | None,
        timeout: float,
        accept_changes: bool = False,
        options: Options = Options(),  # noqa: B008
        exact: bool = True,
    ) -> None:
        """Open the run's newest version as `stored`."""
        check_arguments(name, every, timeout)
        self.name, self._every, self._timeout = name, every, timeout
        self.exact = exact
        """Whether state that a restart is known to lack is an error."""
        self.needs_rates = False
        """Whether other rates in the resumed step are an error. A framework stores all its schedulers."""
        self.expects_rates = True
        """Whether the resumed step should have the learning rates that it had before."""
        self.replaced = False
        """Whether a later job of this process has taken over the run."""
        self._thread, self._checks = threading.current_thread(), True
        self.before_close: Callable[[], None] = lambda: None
        self.flush_requested = self.has_milestone = self._leaving = self._warned_of_optimizer = False
        self.signalled: int | None = None
        """The step that was copied after a signal, while the next step runs to give that version its record."""
        self.pause_s = 0.0
        """How long the last copy interrupted training."""
        self.notices, self.pulse, self._closing = Notices(), Pulse(), contextlib.ExitStack()
        self._witness = Witness(None, {}, 0)
        settings = {"name": name, "every": every, "options": options}
        self.group, uploading, voting = groups.create(settings, servers, timeout)
        try:
            self.group.collect(lambda: self._connect(servers, options))
            self._opened = opened = Opening(self.group, self._calls, name, options, self._closing, copies=every is None)
        except BaseException:
            self.close()
            raise
        self.destination, self._local = opened.destination, opened.local
        self.stored, opened.stored = opened.stored, None
        self.accepts_changes = accept_changes or opened.forked or os.environ.get(RESUME) == "1"
        self._copied = self._reached = self.first_step = self.stored.manifest.step if self.stored else 0
        self.position: Position = self.stored.manifest.position.copy() if self.stored else {}
        self.resized = self.stored is not None and len(self.stored.manifest.objects) != self.group.size
        self._servers = len(self._calls.client.nodes) if self._calls.client else 0
        machines = self.group.size / int(os.environ.get("LOCAL_WORLD_SIZE", self.group.size))
        if self._calls.client and not self.destination.location:
            machines = self._servers / replicas_per_group(self._calls.client)
        self._pacer = Pacer(machines)
        self._pacer.stores_early = not opened.copied
        step = opened.durable.step if opened.durable else 0
        self._uploads = Uploads(self.destination, uploading, self._pacer, self._local, step, options.keep)
        self.ballots = Ballots(name, voting, opened.token)
        log.addFilter(self.ballots.is_first)
        self._closing.callback(log.removeFilter, self.ballots.is_first)
        atexit.register(self.close)

    def _connect(self, servers: str | Sequence[str] | Client | None, options: Options) -> None:
        self._calls, places = connect(servers, options, self._timeout, self._closing)
        # A repeated notebook cell creates a run while its variable still refers to the previous one.
        key = self.name, places
        if (old := _open.get(key)) and (old._thread is self._thread or not old._thread.is_alive()):
            old.replaced = True
            old.close()
        if _open.setdefault(key, self) is self:
            self._closing.callback(_open.pop, key)

    def track(self, targets: Mapping[str, Any], extra: Mapping[str, Any] | None = None) -> None:
        """Create `state`, and download what is stored for it. The caller then restores it.

        `extra` has the objects that a script adds to those of its framework.
        """
        for name in sorted(targets.keys() & set(extra or ())):
            raise InvalidArgument(f"the framework already stores an object named {name!r}", "choose another name")
        targets, group, opened = {**targets, **(extra or {})}, self.group, self._opened
        given = {name: one for name, one in targets.items() if one is not None}
        self.state = state = RunState(given, self._closing, exact=self.exact)
        self._targets, self._probe = targets, Probe.if_rehearsing(self.name)
        optimizers = {name: one.optimizer for name, one in state.optimizers.items()}
        self._witness = Witness(state.gradients, optimizers, group.index)
        state.gradients.observe = self._witness.stepped
        for loader in state.loaders.values():
            loader.after_fetch = self._witness.fetched
        readable = None if self.destination.location else [*state.modules][:1]
        self._copier = Copier(group, state.objects, self._local.memory, state.weighted, readable)
        replicated = all(group.collect(lambda: state.is_replicated(group.size)))
        self._milestones = Milestones(
            self.destination, group, self.ballots, self._copier.weights, replicated=replicated
        )
        if self.stored is not None:
            relay = group.decide(lambda: group.size > max(1, self._servers))
            state.read(self.name, self.stored, group, relay, accept=self.accepts_changes)
            self.stored = None
            opened.holding.close()
            self._local.prepare()
            size, pauses = opened.durable.size if opened.durable else 0, self.position.get("pauses", ())
            self._pacer.resumed(time.monotonic(), size, self.position["costs"], pauses, opened.age_s)
            if group.leads:
                log.warning("run %r resumes at step %d%s", self.name, self.first_step, opened.source)
        self._milestones.report_later(self.first_step)

    def resume(self) -> None:
        """Finish restoring, just before the first step. A later call does nothing."""
        self.state.resume()
        following = self.position.pop("following", None)
        if following and not self.resized and not self.state.other_data:
            own = following[self.group.index]
            self._witness.expect(self.first_step, own, rates=self.expects_rates, settings=not self.state.changed)

    def enter_loop(self, *, trains: bool = True) -> None:
        """Take over the run if steps remain, delay signals until a boundary, and report the steps to the watchdog."""
        if trains and self._checks:
            self.ballots.cast(Vote())  # Ranks wait for each other's script only in a vote.
            self.ballots.count()
            self.destination.take_over(self.destination.watch(self.group))
            self._local.origin["lineage"] = self.group.decide(lambda: self.destination.store.lineage)
        self.notices.install()
        self.pulse.begin()

    def leave_loop(self) -> None:
        if self.signalled is not None:  # The signal may now end the process.
            self._await_upload()
        self.pulse.end()
        self.notices.remove()

    @property
    def durable_step(self) -> int:
        return self._uploads.durable_step

    def boundary(self, step: int, position: Mapping[str, Any], *, last: bool = False, ready: bool = True) -> None:
        """Store a version if one is due. `step` steps are complete, and the next one has not begun.

        If any rank is not `ready`, the version waits for a later boundary.
        """
        self.pulse.beat()
        if last and step == self._reached:  # The job has stopped within a step, which must not be recorded.
            self._witness.stop()
        self._witness.step_ended(needs_rates=self.needs_rates)
        for one in self.state.modules.values() if step > self._reached else ():
            one.attributes.step_ended()
        self._reached = step
        self._local.step_ended()
        self._check_state(last=last, ready=ready)
        if self._probe is not None and not self.ballots.largest(not ready):
            self._probe.record(step, self.durable_step, position.get("epoch") or 0, self._targets, {})
            if self._probe.needs_stored(step):
                self.ballots.count()
                self._store_and_wait(step, position, Vote())
                self._probe.reach(step)
        self._pacer.step_ended(now := time.monotonic(), self._local.background_s)
        previous, scheduled = self.ballots.count(), is_scheduled(step, self._copied, self._every)
        if previous.last:  # The ranks that have ended will not vote again.
            raise self._ended_unevenly(previous)
        if previous.step and not previous.uploading:
            self._uploads.collect()
        self.ballots.cast(own := self._vote(step, now, last=last, ready=ready))
        current = self.ballots.count() if own.hurried or convenes(previous, scheduled) else Vote()
        action = decide(previous, current, self.group.size, scheduled)
        if action is Action.FAIL:
            raise self._ended_unevenly(current)
        if action is Action.WAIT or self.signalled is not None:
            self._local.wait(abandon=True)  # The durable version comes first.
        if action is Action.WAIT:
            if not self._store_with_record(step, position, current):
                self._store_and_wait(step, position, current)
        elif self.signalled is not None:
            self._store_and_wait(self.signalled, None, current)
        elif action is Action.COPY:
            self._store(step, position, watch=True, durable=False)
        elif action is Action.UPLOAD and self._uploads.make_way():
            self._store(step, position, watch=True)
            self.ballots.replace(current._replace(uploading=1))

    def _ended_unevenly(self, votes: Vote) -> FailedPrecondition:
        step = votes.step // self.group.size
        return FailedPrecondition(f"only some ranks of run {self.name!r} ended at step {step}", SAME_STEPS)

    def _check_state(self, *, last: bool, ready: bool) -> None:
        """Raise if a restart would lack state. That must not cost a finished job its result."""
        exact, gradients = self.exact and not last, self.state.gradients
        if self._checks:  # The first version may be hours away.
            self._checks = False
            with missing.rejected(exact):
                self._copier.check()
        if gradients.unstored and (exact or not self._warned_of_optimizer):
            self._warned_of_optimizer = True
            cause = f"the optimizer {gradients.unstored} was not passed to Run, so a restart loses its state"
            missing.report(cause, "create it before Run, and pass it", exact=exact)
        if ready:
            gradients.step_ended()

    @contextlib.contextmanager
    def leaving(self, *, patient: bool) -> Iterator[None]:
        """Surround the last boundary of a loop that the script has left early, and that other ranks may not leave.

        If `patient`, the others wait longer for rank 0, which often evaluates or saves before it leaves.
        """
        self._leaving = True
        try:
            with self.ballots.limited(self._timeout if patient and not self.group.leads else LEAVE_S):
                yield
        finally:
            self._leaving = False

    def _vote(self, step: int, now: float, *, last: bool, ready: bool) -> Vote:
        paces, copies = self._every is None and self.group.leads, self._local.slots is not None
        sigusr1, sigterm = (one in self.notices.received for one in SIGNALS)
        return Vote(
            step=step,
            unready=not ready,
            uploading=self._uploads.busy,
            due=paces and self._pacer.due(now, local_copies=copies),
            local_due=paces and copies and self._pacer.local_due(now),
            urgent=last or self.flush_requested or ((sigusr1 or sigterm) and self.signalled is None),
            last=last,
            kept=ready and self._milestones.unchanged(),
            sigusr1=sigusr1,
            sigterm=sigterm,
        )

    def _draft(self, step: int, position: Any, share: Captured) -> Draft:
        division, module, pacer = share.division, next(iter(self.state.modules), None), self._pacer
        own: Position = {
            "costs": [*pacer.costs],
            "pauses": [*pacer.pauses],
            "job": self._opened.token,
            "weights": share.weights,
        }
        manifest = Manifest(step, position | own, module, share.objects, division.blobs, division.block_bytes, [])
        return Draft(share, manifest)

    def _store(
        self,
        step: int,
        position: Mapping[str, Any],
        *,
        watch: bool,
        durable: bool = True,
        label: Label = Label(),  # noqa: B008
    ) -> None:
        """Copy the state, and upload it if it is to be `durable`. `watch` means that training continues meanwhile."""
        if step <= self._uploads.step or not (durable or self._local.slots):
            return
        self._local.wait()  # The capture's collective calls then prove that all mirrors have arrived.
        began = time.monotonic()
        with missing.rejected(self.exact and watch):  # A version that the script waits for is stored regardless.
            share = self._copier.capture(step, durable=durable)
        self.pause_s = time.monotonic() - began
        self._pacer.paused(began + self._local.reserve_s, self.pause_s - self._local.reserve_s)
        if share is None:
            return
        following = self._witness.watch(self._pacer.stop_s(0)) if watch else None
        draft = replace(self._draft(step, position, share), label=label, following=following)
        if watch:  # A restart must repeat a step whose version the script was waiting for, in order to store it.
            self._local.seal(share, draft.manifest, draft.following, hurried=self.signalled is not None)
        if durable:
            self._copied = step
            size = share.division.blocks[-1].stop * share.division.block_bytes
            self._pacer.copied(began, self.pause_s, size, self._local.reserve_s)
            self._uploads.begin(draft)

    def _store_with_record(self, step: int, position: Mapping[str, Any], votes: Vote) -> bool:
        """After a signal, begin an upload that waits for one more step. Return False if the job must not take it."""
        if votes.last or votes.kept or not (votes.sigusr1 or votes.sigterm):
            return False
        self._uploads.collect()
        # The script's own handler may rely on seeing the stored step.
        waits = self.signalled is not None or self.flush_requested or self.notices.are_handled()
        if step <= self._uploads.step or not all(self.group.collect(lambda: not waits and self._uploads.can_wait())):
            return False
        self._note_unstored(step)
        self.signalled = step
        self._store(step, position, watch=True)
        self.ballots.replace(Vote(urgent=1))  # All ranks convene at the next boundary.
        return True

    def _store_and_wait(self, step: int, position: Mapping[str, Any] | None, votes: Vote) -> None:
        """Without a `position`, the upload of this step has already begun."""
        requested, self.flush_requested, deadline = self.flush_requested, False, time.monotonic() + self._timeout
        self.ballots.replace(Vote())
        self._witness.stop()
        if ending := bool(votes.last or votes.sigusr1 or votes.sigterm):
            self._note_unstored(step)
        if position is not None:
            self._uploads.collect()
            label = self._milestones.label if votes.kept == self.group.size else Label()
            self._store(step, position, watch=False, label=label)
        self._uploads.finish(self.group, deadline)
        self._note_unstored(step if ending else 0)
        if step <= self.durable_step:
            self.forget_failure()
        elif (votes.last or self.notices.are_handled()) and (self._leaving or not requested):
            self.fail_at_exit(self.unstored(step))  # A script's signal handler may exit with 0 too.
        for number, count in zip(SIGNALS, (votes.sigusr1, votes.sigterm), strict=True):
            if count and not self._leaving:  # `leave_loop` passes the signal on, because a `break` cannot raise.
                if self.group.leads:
                    log.warning("run %r received %s; step %d is stored", self.name, number.name, self.durable_step)
                self.notices.deliver(number)
        self.signalled = None
        if requested and self._uploads.error and not self._leaving:
            raise self._uploads.error

    def unstored(self, step: int) -> str:
        return f"run {self.name!r} did not store its final step, {step}; its newest version is step {self.durable_step}"

    def _note_unstored(self, step: int) -> None:
        leave_note(self.name, self.unstored(step) if step > self.durable_step else None)

    def fail_at_exit(self, cause: str, result: str = "final step") -> None:
        """Let the script finish, and then make the process fail because this result is missing."""
        outcome.fail_at_exit((self.name, self.destination.place, result), cause)

    def forget_failure(self) -> None:
        outcome.forget((self.name, self.destination.place, "final step"))

    def keep(self, request: Request, step: int, position: Mapping[str, Any], *, repeated: bool = False) -> None:
        """Store a milestone now. `step` and `position` are those that the next boundary is expected to have."""

        def copy(group: WorkerGroup) -> Draft:
            return self._draft(step, position, self._copier.capture_aside(step, group))

        self._milestones.keep(request, step, copy, self._await_upload, repeated=repeated)
        self.has_milestone = True

    def _await_upload(self) -> Exception | None:
        if self._uploads.current is not None:
            self._witness.stop()
        return self._uploads.wait()

    def wait(self) -> None:
        """Wait for the current upload, and raise its error. A single rank may call this."""
        if error := self._await_upload():
            raise error

    def close(self) -> None:
        """Release the run and disconnect. This stores nothing, but gives the current upload a moment to finish."""
        atexit.unregister(self.close)
        self._witness.stop()
        if self.signalled is not None:
            self._uploads.wait()
        self.before_close()
        if (upload := self._uploads.current if hasattr(self, "_uploads") else None) is not None:
            upload.join(CLOSE_S)
        with contextlib.suppress(ParameterServerError):  # The lease expires if the servers are unreachable.
            self._closing.close()
        if upload is not None:
            upload.join(CLOSE_S)
        self.leave_loop()
