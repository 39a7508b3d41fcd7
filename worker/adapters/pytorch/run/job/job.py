"""What the ranks of a run do together: connect and restore, agree when to store a version, and finish.

At each *boundary* between two iterations, the ranks vote in a small asynchronous all-reduce. They normally read its
result one boundary later, so that no rank waits for it. Votes, copies and uploads use gloo groups of their own, and
therefore never interfere with the script's collective calls.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import logging
import math
import os
import secrets
import threading
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import torch
import torch.distributed as dist

from paramserver.model.versions import SEPARATOR
from paramserver.worker.adapters.pytorch.common.connection import OptimizerClient, once_free
from paramserver.worker.adapters.pytorch.resume.probe import Probe
from paramserver.worker.adapters.pytorch.run.job import groups
from paramserver.worker.adapters.pytorch.run.job.loader_shield import SIGNALS
from paramserver.worker.adapters.pytorch.run.job.milestones import Milestones
from paramserver.worker.adapters.pytorch.run.job.options import Options
from paramserver.worker.adapters.pytorch.run.job.pacing import Pacer
from paramserver.worker.adapters.pytorch.run.job.signals import Notices
from paramserver.worker.adapters.pytorch.run.state.capture import Captured, Copier
from paramserver.worker.adapters.pytorch.run.state.restore import StoredState
from paramserver.worker.adapters.pytorch.run.state.state import RunState
from paramserver.worker.adapters.pytorch.run.state.witness import Witness
from paramserver.worker.adapters.pytorch.run.store import origins
from paramserver.worker.adapters.pytorch.run.store.local import LocalCopies
from paramserver.worker.adapters.pytorch.run.store.slots import leave_note
from paramserver.worker.adapters.pytorch.run.store.upload import Upload
from paramserver.worker.adapters.versions import require
from paramserver.worker.api.client import Client
from paramserver.worker.api.run_identity import RESUME
from paramserver.worker.environment import GRACE, LOCAL_RANK, PULSE
from paramserver.worker.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    ParameterServerError,
    RankTaken,
    ResourceExhausted,
)
from paramserver.worker.publish.connection import calls_of, connection_of
from paramserver.worker.publish.runs.history import KEEP
from paramserver.worker.publish.runs.manifest import Manifest
from paramserver.worker.publish.runs.storage import Storage
from paramserver.worker.publish.runs.writer import RunWriter
from paramserver.worker.types.spec import check_name

log = logging.getLogger("paramserver")

T = TypeVar("T")

TIMEOUT_S = 600.0
STALL_S = 30.0
"""An upload is abandoned after this long without progress."""
CLOSE_S = 2.0
RELEASE_S = 10.0
"""How long `close` tries to release the lease, which expires after about the same time."""
RETRY_S = 0.5
_open: dict[tuple[str, frozenset[str]], Job] = {}
"""The jobs of this process, by their name and their servers."""


class Vote(NamedTuple):
    """One rank's vote, or the sum of all votes."""

    step: int = 0
    uploading: int = 0
    due: int = 0
    local_due: int = 0
    urgent: int = 0
    sigusr1: int = 0
    sigterm: int = 0


class Job:
    """One rank's side of a run. All ranks must make the same calls in the same order."""

    state: RunState

    def __init__(
        self,
        name: str,
        servers: str | Sequence[str] | Client | None,
        every: int | None,
        timeout: float,
        accept_changes: bool = False,
        options: Options = Options(),  # noqa: B008
    ) -> None:
        """Take over the run, and open its newest version as `stored`."""
        require("Run", "torch", oldest="2.9")
        _check_arguments(name, every, timeout)
        self.name, self._every, self._timeout = name, every, timeout
        self.accepts_changes = accept_changes or os.environ.get(RESUME) == "1"
        self.expects_rates = True
        """Whether the resumed step should have the learning rates that it had before."""
        self.replaced = False
        """Whether a later job of this process has taken over the run."""
        self._thread, self._checks = threading.current_thread(), True
        self._witness: Witness | None = None
        self.before_close: Callable[[], None] = lambda: None
        self._options, self.milestones = options, Milestones()
        settings = {"name": name, "every": every, "options": options}
        self.group, self._uploads, self._votes = groups.create(settings, servers, timeout)
        self._grace_s = float(os.environ.get(GRACE, math.inf))
        self._pulse: int | None = None
        self._files: Storage | None = None
        self._has_stored = False
        self.stored: StoredState | None = None
        self.flush_requested = False
        self.pause_s = 0.0
        """How long the last copy interrupted training."""
        self.error: ParameterServerError | None = None
        """Why the last upload failed, or None if it succeeded."""
        self.notices = Notices()
        self._upload: Upload | None = None
        self._ballot: tuple[Any, torch.Tensor, int] | None = None
        self._closing = contextlib.ExitStack()
        try:
            self.group.collect(lambda: self._connect(servers))
            self._open_run()
        except BaseException:
            self.close()
            raise
        self._copied = self.first_step = self.stored.manifest.step if self.stored else 0
        self.position: dict[str, Any] = self.stored.manifest.position if self.stored else {}
        self.resized = self.stored is not None and len(self.stored.manifest.objects) != self.group.size
        atexit.register(self.close)

    def _call(self, work: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
        calls, what = calls_of(self._client), f"opening run {self.name!r}"
        return calls.result(calls.start(work, timeout or self._timeout, what, lambda: self._client._catalogue.problem))

    def _connect(self, servers: str | Sequence[str] | Client | None) -> None:
        connection = OptimizerClient(servers, None if self._timeout == TIMEOUT_S else self._timeout, TIMEOUT_S)
        self._closing.callback(connection.close)
        self._client = connection.client
        self._key = self.name, frozenset(self._client.nodes.values())
        # A repeated notebook cell creates a run while its variable still refers to the previous one.
        if (old := _open.get(self._key)) and (old._thread is self._thread or not old._thread.is_alive()):
            old.replaced = True
            old.close()
        if _open.setdefault(self._key, self) is self:
            self._closing.callback(_open.pop, self._key)
        self._writer = RunWriter(connection_of(self._client), self.name, self._options.storage, self._options.keep)

    def _take_over(self) -> dict[str, Any]:
        writer = self._writer
        once_free(lambda: self._call(writer.start()))
        self._closing.callback(lambda: calls_of(self._client).closed or self._call(writer.close(), RELEASE_S))
        writer.choose_storage()
        newest = writer.kept.versions[-1] if writer.kept.versions else None
        return {
            "files": writer.files and (writer.files.location, writer.files.directory, writer.new_path(0)),
            "age_s": newest and max(0.0, time.time() - (newest.time or math.inf)),
            "lineage": writer.lineage,
            "job": secrets.token_hex(8),
        }

    def _open_run(self) -> None:
        """Open the newest local copy, or else the newest durable version, or else the version to start from."""
        group, found = self.group, self.group.decide(self._take_over)
        if found["files"]:
            self._files = origins.shared_storage(group, *found["files"])
        machines = group.size / int(os.environ.get("LOCAL_WORLD_SIZE", group.size))
        self._pacer = Pacer(machines=machines) if self._files else Pacer(len(self._client.nodes))
        self._token, self._age_s = found["job"], found["age_s"]
        location = self._files.location if self._files else None
        self._holding = self._closing.enter_context(contextlib.ExitStack())
        open_version = functools.partial(origins.open_version, group, self._client, self._timeout, self._holding)
        reader = None if self._age_s is None else open_version(self.name, location)
        durable = reader.manifest if reader else None
        self._durable = durable.step if durable else 0
        self._size = durable.size if durable else 0
        self._local = LocalCopies(group, self.name, self._token, found["lineage"], durable, wanted=self._every is None)
        self._source, without = "", tuple[str, ...]()
        if (copy := self._local.find()) is not None:
            reader, self._source = copy, " from its local copy"
        elif reader is None and (source := self._options.start_from) is not None:
            reader, self._source, without = open_version(source, location), f" of {source}", self._options.without
            self.accepts_changes = True
        self._pacer.stores_early = copy is None

        def open_state() -> None:
            assert reader is not None
            self.stored = StoredState(reader, self._call, group.index)
            for name in without:
                if self.stored.objects.pop(name, None) is None:
                    known = ", ".join(one for one in self.stored.objects if not one.startswith("."))
                    raise InvalidArgument(f"without={name!r}, but that version has no such object", f"it has {known}")

        if reader is not None:
            group.collect(open_state)

    def track(self, targets: Mapping[str, Any], extra: Mapping[str, Any] | None = None) -> None:
        """Create `state`, and download what is stored for it. The caller then restores it.

        `extra` has the objects that a script adds to those of its framework.
        """
        for name in sorted(targets.keys() & set(extra or ())):
            raise InvalidArgument(f"the framework already stores an object named {name!r}", "choose another name")
        targets = {**targets, **(extra or {})}
        self.state = state = RunState({name: one for name, one in targets.items() if one is not None}, self._closing)
        self._targets, self._probe = targets, Probe.if_rehearsing(self.name)
        optimizers = {name: one.optimizer for name, one in state.optimizers.items()}
        self._witness = Witness(state.networks, optimizers, self.group.index)
        for loader in state.loaders.values():
            loader.after_fetch = self._witness.fetched
        self._copier = Copier(self.group, self.state.objects, self._local.memory)
        if self.stored is not None:
            relay = self.group.decide(lambda: self.group.size > len(self._client.nodes))
            state.read(self.name, self.stored, self.group, relay, accept=self.accepts_changes)
            manifest, self.stored = self.stored.manifest, None
            self._holding.close()
            self._local.prepare(state._device if state._device.type == "cuda" else None)
            costs, pauses = self.position["costs"], self.position.get("pauses", ())
            age_s = math.inf if self._age_s is None else self._age_s
            self._pacer.resumed(time.monotonic(), self._size, costs, pauses, age_s)
            if self.group.leads:
                log.warning("run %r resumes at step %d%s", self.name, manifest.step, self._source)

    def resume(self) -> None:
        """Finish restoring, just before the first step. A later call does nothing."""
        self.state.resume()
        following = self.position.pop("following", None)
        if following and self._witness is not None and not self.resized and not self.state.other_data:
            rates = self.expects_rates and not self.state.changed
            self._witness.expect(self.first_step, following[self.group.index], rates=rates)

    def enter_loop(self) -> None:
        """Delay signals until a boundary, and report the steps to the launcher's watchdog."""
        self.notices.install()
        if self._pulse is None and (path := os.environ.get(PULSE)):
            self._pulse = os.open(path, os.O_WRONLY)
        self.pulse()

    def pulse(self) -> None:
        if self._pulse is not None:
            os.pwrite(self._pulse, time.monotonic_ns().to_bytes(8), 0)

    def leave_loop(self) -> None:
        if (pulse := self._pulse) is not None:
            self._pulse = None
            os.ftruncate(pulse, 0)
            os.close(pulse)
        self.notices.remove()

    def largest(self, number: int) -> int:
        """Return the largest number that any rank passes."""
        if self._votes is None:
            return number
        value = torch.tensor([number], dtype=torch.int64, device="cpu")
        self._await(self._votes.allreduce(value, dist.ReduceOp.MAX))
        return int(value)

    @property
    def durable_step(self) -> int:
        upload = self._upload
        return upload.manifest.step if upload is not None and upload.stored else self._durable

    def boundary(self, step: int, position: Mapping[str, Any], *, last: bool = False, ready: bool = True) -> None:
        """Store a version if one is due. `step` steps are complete, and the next one has not begun.

        If any rank is not `ready`, the version waits for a later boundary.
        """
        assert self._witness is not None
        self.pulse()
        self._witness.step_ended()
        self._local.step_ended()
        if self._checks:  # The first version may be hours away.
            self._checks = False
            self._copier.check()

        @functools.cache
        def all_ready() -> bool:
            return not self.largest(not ready)

        if self._probe is not None and all_ready():
            self._probe.record(step, position.get("epoch") or 0, self._targets, {})
            if self._probe.kills_in(step):  # A restart from step 0 would reveal nothing, so store this step first.
                self._count()
                self._store_and_wait(step, position, Vote())
                self._probe.reach(step)
        now = time.monotonic()
        self._pacer.step_ended(now)
        votes = self._count()
        if votes.step and not votes.uploading:
            self._collect_upload()
        if votes.urgent and not last and all_ready():
            self._store_and_wait(step, position, votes)
            return
        durable = self._is_due(step, votes) and not (self.error and self._upload)
        # A restart must not pass a step that the script waits for, so that step gets no other copy.
        awaited = self.flush_requested or bool(self.milestones.names)
        if not last and (durable or votes.local_due) and all_ready() and not self.largest(awaited):
            if durable:
                self._collect_upload()
            self._store(step, position, watch=True, durable=durable)
        urgent = last or awaited or bool(self.notices.received)
        uploading, slots = self._upload is not None and self._upload.is_alive(), self._local.slots
        paces = self._every is None and self.group.leads
        due = paces and self._pacer.due(now, local_copies=slots is not None)
        local_due = paces and slots is not None and self._pacer.local_due(now)
        self._cast(Vote(step, uploading, due, local_due, urgent, *(one in self.notices.received for one in SIGNALS)))
        # If every rank is in a hurry, all of them read this vote now. Otherwise, they act at the next boundary.
        if urgent and (votes := self._count()).urgent == self.group.size and all_ready():
            self._store_and_wait(step, position, votes, last=last)
        elif last:
            raise FailedPrecondition(f"only some ranks of run {self.name!r} ended at step {step}", _SAME_STEPS)

    def _is_due(self, step: int, votes: Vote) -> bool:
        return bool(votes.due or (self._every and step // self._every > self._copied // self._every))

    def _await(self, work: Any) -> None:
        try:
            work.wait()
        except RuntimeError as error:  # Scripts may catch PyTorch's type.
            cause = "has exited, or has not ended its step within the timeout of init_process_group"
            raise type(error)(f"another rank of run {self.name!r} {cause}. PyTorch reported: {error}") from error

    def _cast(self, vote: Vote) -> None:
        sums = torch.tensor(vote, dtype=torch.int64, device="cpu")
        self._ballot = None if self._votes is None else self._votes.allreduce([sums]), sums, vote.step

    def _count(self) -> Vote:
        """Return the result of the last vote."""
        if self._ballot is None:
            return Vote()
        work, sums, step = self._ballot
        if work is not None:
            self._await(work)
        votes = Vote(*sums.tolist())
        if votes.step != step * self.group.size:
            raise FailedPrecondition(f"the ranks of run {self.name!r} are not all at step {step}", _SAME_STEPS)
        return votes

    def _store(
        self,
        step: int,
        position: Mapping[str, Any],
        *,
        watch: bool = False,
        durable: bool = True,
        milestone: tuple[Sequence[str], float | None] = ((), None),
    ) -> None:
        """Copy the state, and upload it if it is to be `durable`. `watch` means that training continues meanwhile."""
        if step <= self._durable or not (durable or self._local.slots):
            return
        self._local.wait()
        began = time.monotonic()
        share = self._copier.capture(step)
        self.pause_s = time.monotonic() - began
        self._pacer.paused(began, self.pause_s - self._local.reserve_s)
        if share is None:
            return
        division, weights = share.division, next(iter(self.state.modules), None)
        position = {
            **position,
            "costs": list(self._pacer.costs),
            "pauses": list(self._pacer.pauses),
            "job": self._token,
        }
        manifest = Manifest(step, position, weights, share.objects, division.blobs, division.block_bytes, [])
        following = self._witness.watch() if watch and self._witness else None
        if watch:  # A restart must repeat a step whose version the script was waiting for, in order to store it.
            self._local.seal(share, manifest, following)
        if durable:
            self._copied = step
            self._pacer.copied(began, self.pause_s, division.blocks[-1].stop * division.block_bytes)
            self._begin(share, manifest, following, milestone)

    def _begin(
        self,
        share: Captured,
        manifest: Manifest,
        following: Callable[[], Any] | None,
        milestone: tuple[Sequence[str], float | None],
    ) -> None:
        arguments = self._client, self._writer, self._uploads, share, manifest, min(STALL_S, self._timeout), following
        self._upload = Upload(*arguments, files=self._files, milestone=milestone)
        self._local.set_uploading(True)
        self._upload.start()

    def keep(self, step: int, *, in_loop: bool) -> None:
        """Store the pending milestones at the next boundary, or give their names to the newest version now."""
        if self._files is None:
            self.milestones.clear()
            raise FailedPrecondition(
                f"run {self.name!r} is stored on the servers, which keep no milestones", "pass storage="
            )
        if in_loop:
            self.milestones.forbid_steps(one.optimizer for one in self.state.optimizers.values())
            return
        self.largest(0)  # Wait for the other ranks' scripts only as long as their own collective calls would.
        names, metric = self.milestones.take(self.group, self._writer)
        if step == self.first_step:  # A restart repeats the calls that follow the loops which it skips.
            taken = self.group.decide(lambda: [name for one in self._writer.kept.versions for name in one.names])
            names = [one for one in names if one not in taken]
        if names and not 0 < step == self.durable_step:
            raise FailedPrecondition(f"step {step} is not stored, so it cannot be kept", "call this within the loop")
        self._name_newest(names, metric)

    def _name_newest(self, names: Sequence[str], metric: float | None) -> None:
        def change() -> None:
            self._call(self._writer.name_newest(names, metric))
            self._call(self._writer.unlisted())()

        if names:
            self.group.decide(change)

    def _store_and_wait(self, step: int, position: Mapping[str, Any], votes: Vote, *, last: bool = False) -> None:
        requested, self.flush_requested, self._ballot = self.flush_requested, False, None
        deadline = time.monotonic() + self._timeout
        self._stop_watching()
        ending = last or bool(votes.sigusr1 or votes.sigterm)
        if ending:
            self._note_unstored(step)
        self._collect_upload()
        only_offered = all(self.group.collect(lambda: bool(self.milestones.names) and not requested)) and not ending
        names, metric = milestone = self.milestones.take(self.group, self._writer)
        if step <= self._durable:
            self._name_newest(names, metric)
        elif names or not only_offered or self._probe is not None:
            self._store(step, position, milestone=milestone)
        else:  # The metric has not improved, so this is an ordinary step.
            if (due := self._is_due(step, votes)) or votes.local_due:
                self._store(step, position, watch=True, durable=due)
            return
        while (upload := self._upload) is not None:
            self._collect_upload()
            if self.error and self.group.decide(lambda: time.monotonic() < deadline):
                time.sleep(RETRY_S)
                self._begin(upload.share, upload.manifest, None, milestone)
        self._note_unstored(step if ending else 0)
        for number, count in zip(SIGNALS, (votes.sigusr1, votes.sigterm), strict=True):
            if count:
                if self.group.leads:
                    log.warning("run %r received %s; step %d is stored", self.name, number.name, self._durable)
                self.notices.deliver(number)
        if (requested or names) and self.error:
            raise self.error

    def _note_unstored(self, step: int) -> None:
        if not int(os.environ.get(LOCAL_RANK, 0)):
            text = f"run {self.name!r} did not store its final step, {step}; its newest version is step {self._durable}"
            leave_note(self.name, text if step > self._durable else None)

    def _stop_watching(self) -> None:
        if self._witness is not None:
            self._witness.stop()

    def wait(self) -> None:
        """Wait for the current upload, and raise its error. A single rank may call this."""
        if self._upload is not None:
            self._stop_watching()
            self._upload.join()
        if error := self.error if self._upload is None else self._upload.error:
            raise error

    def _collect_upload(self) -> None:
        """Wait for the current upload. Warn if a later one may succeed in its place, and raise any other error."""
        if (upload := self._upload) is None:
            return
        upload.join()
        self._durable, self._upload, error = self.durable_step, None, upload.error
        self._local.set_uploading(False)
        self._has_stored |= upload.stored
        self._pacer.uploaded(upload.seconds if upload.stored else None)
        place = self._files.location if self._files else "the servers"
        if error is None:
            if self.error and self.group.leads:
                log.warning("run %r has reached %s again, and has stored step %d", self.name, place, self._durable)
            self.error = None
            self._check_grace(upload.seconds)
            return
        if isinstance(error, ResourceExhausted | InvalidArgument) and not self._has_stored:
            size, count = sum(upload.share.division.sizes), self._options.keep or (KEEP if self._files else 1)
            times = "twice" if count == 1 else f"{count + 1} times"
            cause = f"{place} cannot store run {self.name!r}, which needs room for {times} {size:,} bytes"
            raise type(error)(f"{cause}: {error.cause}", error.hint) from None
        if not isinstance(error, ParameterServerError) or isinstance(error, RankTaken | NotFound):
            raise error
        self.error = error
        if self.group.leads:
            message = "run %r could not store step %d, so a restart would resume at step %d: %s"
            log.warning(message, self.name, upload.manifest.step, self._durable, error.cause)

    def _check_grace(self, upload_s: float) -> None:
        if (needed_s := self._pacer.stop_s(upload_s)) > self._grace_s and self.group.leads:
            message = "run %r needs about %.1f s to end a step and store it, but is killed %g s after SIGTERM; "
            message += "raise --grace and the scheduler's grace period to %d s"
            log.warning(message, self.name, needed_s, self._grace_s, math.ceil(2 * needed_s))
            self._grace_s = math.inf

    def close(self) -> None:
        """Release the run and disconnect. This stores nothing, but gives the current upload a moment to finish."""
        atexit.unregister(self.close)
        self._stop_watching()
        self.before_close()
        upload = self._upload
        if upload is not None:
            upload.join(CLOSE_S)
        with contextlib.suppress(ParameterServerError):  # The lease expires if the servers are unreachable.
            self._closing.close()
        if upload is not None:
            upload.join(CLOSE_S)
        if hasattr(self, "_local"):
            self._local.close()
        self.milestones.clear()
        self.leave_loop()


_SAME_STEPS = "every rank must run the same number of iterations, and step its optimizer in the same ones"


def _check_arguments(name: str, every: int | None, timeout: float) -> None:
    check_name("name", name)
    if SEPARATOR in name:
        raise InvalidArgument(f"name {name!r} contains {SEPARATOR!r}", "choose a name without it")
    if every is not None and (type(every) is not int or every < 1):
        raise InvalidArgument(f"every={every!r}", "expected a positive number of steps, or None")
    if not isinstance(timeout, int | float) or not 0 < timeout < math.inf:
        raise InvalidArgument(f"timeout={timeout!r}", "expected a positive number of seconds")
