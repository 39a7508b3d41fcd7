"""What the ranks of a run do together: connect and restore, agree when to store a version, and finish.

At each *boundary* between two iterations, the ranks vote in a small asynchronous all-reduce. They normally read its
result one boundary later, so that no rank waits for it. The votes and the uploads use two gloo groups of their own, and
therefore never interfere with the script's collective calls.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from datetime import timedelta
from typing import Any, NamedTuple, TypeVar

import torch
import torch.distributed as dist

from paramserver.model.versions import SEPARATOR
from paramserver.worker.adapters.pytorch.common.connection import OptimizerClient, once_free
from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup
from paramserver.worker.adapters.pytorch.resume.probe import Probe
from paramserver.worker.adapters.pytorch.run.capture import Captured, Copier
from paramserver.worker.adapters.pytorch.run.pacing import Pacer
from paramserver.worker.adapters.pytorch.run.restore import StoredState
from paramserver.worker.adapters.pytorch.run.signals import SIGNALS, Notices
from paramserver.worker.adapters.pytorch.run.state import RunState
from paramserver.worker.adapters.pytorch.run.upload import Upload
from paramserver.worker.adapters.pytorch.run.witness import Witness
from paramserver.worker.adapters.versions import require
from paramserver.worker.api.client import Client
from paramserver.worker.api.run_identity import RESUME
from paramserver.worker.environment import rank_from_environment
from paramserver.worker.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    ParameterServerError,
    RankTaken,
    ResourceExhausted,
)
from paramserver.worker.publish.connection import calls_of, connection_of
from paramserver.worker.publish.runs.manifest import Manifest
from paramserver.worker.publish.runs.reader import RunReader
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
_GROUP_TIMEOUT = timedelta(days=1)
"""A rank may evaluate for hours while the others wait. Detecting hangs is left to the script's own process group."""
_open: dict[tuple[str, frozenset[str]], Job] = {}
"""The jobs of this process, by their name and their servers."""


class Vote(NamedTuple):
    """One rank's vote, or the sum of all votes."""

    step: int = 0
    uploading: int = 0
    due: int = 0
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
        self.group, self._votes = _groups({"name": name, "every": every}, timeout)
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
            if newest := self.group.decide(self._take_over):
                self.group.collect(lambda: self._open_version(*newest))
        except BaseException:
            self.close()
            raise
        self._durable = self._copied = self.first_step = self.stored.manifest.step if self.stored else 0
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
        self._writer = RunWriter(connection_of(self._client), self.name)
        self._pacer = Pacer(len(self._client.nodes))

    def _take_over(self) -> tuple[int, bytes] | None:
        newest = once_free(lambda: self._call(self._writer.start()))
        self._closing.callback(lambda: calls_of(self._client).closed or self._call(self._writer.close(), RELEASE_S))
        return None if newest is None else (newest.weights, newest.digest)

    def _open_version(self, model: int, digest: bytes) -> None:
        reader = self._call(RunReader.open(connection_of(self._client), model, digest))
        self.stored = StoredState(reader, self._call, self.group.index)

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
        self._copier = Copier(self.group, self.state.objects)
        if self.stored is not None:
            relay = self.group.decide(lambda: self.group.size > len(self._client.nodes))
            state.read(self.name, self.stored, self.group, relay, accept=self.accepts_changes)
            manifest, self.stored = self.stored.manifest, None
            self._pacer.resumed(time.monotonic(), len(manifest.digests) * manifest.block_bytes, self.position["costs"])
            if self.group.leads:
                log.warning("run %r resumes at step %d", self.name, manifest.step)

    def resume(self) -> None:
        """Finish restoring, just before the first step. A later call does nothing."""
        self.state.resume()
        following = self.position.pop("following", None)
        if following and self._witness is not None and not self.resized and not self.state.other_data:
            rates = self.expects_rates and not self.state.changed
            self._witness.expect(self.first_step, following[self.group.index], rates=rates)

    def largest(self, number: int) -> int:
        """Return the largest number that any rank passes."""
        if self._votes is None:
            return number
        value = torch.tensor([number], dtype=torch.int64, device="cpu")
        dist.all_reduce(value, dist.ReduceOp.MAX, self._votes)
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
        self._witness.step_ended()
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
        votes, step_is_due = self._count(), self._every and step // self._every > self._copied // self._every
        if votes.step and not votes.uploading:
            self._collect_upload()
        if votes.urgent and not last and all_ready():
            self._store_and_wait(step, position, votes)
            return
        if not last and (votes.due or step_is_due) and not (self.error and self._upload) and all_ready():
            self._collect_upload()
            self._store(step, position, watch=True)
        urgent = last or self.flush_requested or bool(self.notices.received)
        uploading = self._upload is not None and self._upload.is_alive()
        due = self._every is None and self.group.leads and self._pacer.due(now)
        self._cast(Vote(step, uploading, due, urgent, *(one in self.notices.received for one in SIGNALS)))
        # If every rank is in a hurry, all of them read this vote now. Otherwise, they act at the next boundary.
        if urgent and (votes := self._count()).urgent == self.group.size and all_ready():
            self._store_and_wait(step, position, votes)
        elif last:
            raise FailedPrecondition(f"only some ranks of run {self.name!r} ended at step {step}", _SAME_STEPS)

    def _cast(self, vote: Vote) -> None:
        sums = torch.tensor(vote, dtype=torch.int64, device="cpu")
        self._ballot = None if self._votes is None else self._votes.allreduce([sums]), sums, vote.step

    def _count(self) -> Vote:
        """Return the result of the last vote."""
        if self._ballot is None:
            return Vote()
        work, sums, step = self._ballot
        if work is not None:
            work.wait()
        votes = Vote(*sums.tolist())
        if votes.step != step * self.group.size:
            raise FailedPrecondition(f"the ranks of run {self.name!r} are not all at step {step}", _SAME_STEPS)
        return votes

    def _store(self, step: int, position: Mapping[str, Any], *, watch: bool = False) -> None:
        if step <= self._durable:
            return
        began = time.monotonic()
        share = self._copier.capture(step)
        self._copied, self.pause_s, division = step, time.monotonic() - began, share.division
        self._pacer.copied(began, self.pause_s, division.blocks[-1].stop * division.block_bytes)
        position, weights = {**position, "costs": list(self._pacer.costs)}, next(iter(self.state.modules), None)
        manifest = Manifest(step, position, weights, share.objects, division.blobs, division.block_bytes, [])
        self._begin(share, manifest, self._witness.watch() if watch and self._witness else None)

    def _begin(self, share: Captured, manifest: Manifest, following: Callable[[], Any] | None = None) -> None:
        stall_s = min(STALL_S, self._timeout)
        self._upload = Upload(self._client, self._writer, self.group, share, manifest, stall_s, following)
        self._upload.start()

    def _store_and_wait(self, step: int, position: Mapping[str, Any], votes: Vote) -> None:
        requested, self.flush_requested, self._ballot = self.flush_requested, False, None
        deadline = time.monotonic() + self._timeout
        self._stop_watching()
        self._collect_upload()
        self._store(step, position)
        while (upload := self._upload) is not None:
            self._collect_upload()
            if self.error and self.group.decide(lambda: time.monotonic() < deadline):
                time.sleep(RETRY_S)
                self._begin(upload.share, upload.manifest)
        for number, count in zip(SIGNALS, (votes.sigusr1, votes.sigterm), strict=True):
            if count:
                if self.group.leads:
                    log.warning("run %r received %s; step %d is stored", self.name, number.name, self._durable)
                self.notices.deliver(number)
        if requested and self.error:
            raise self.error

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
        self._pacer.uploaded(upload.seconds if upload.stored else None)
        if error is None:
            if self.error and self.group.leads:
                log.warning("run %r has reached the servers again, and has stored step %d", self.name, self._durable)
            self.error = None
            return
        if isinstance(error, ResourceExhausted | InvalidArgument) and self._durable == self.first_step:
            size = sum(upload.share.division.sizes)
            cause = f"the servers cannot store run {self.name!r}, which needs room for twice {size:,} bytes"
            raise type(error)(f"{cause}: {error.cause}", error.hint) from None
        if not isinstance(error, ParameterServerError) or isinstance(error, RankTaken | NotFound):
            raise error
        self.error = error
        if self.group.leads:
            message = "run %r could not store step %d, so a restart would resume at step %d: %s"
            log.warning(message, self.name, upload.manifest.step, self._durable, error.cause)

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
        self.notices.remove()


_SAME_STEPS = "every rank must run the same number of iterations, and step its optimizer in the same ones"


def _check_arguments(name: str, every: int | None, timeout: float) -> None:
    check_name("name", name)
    if SEPARATOR in name:
        raise InvalidArgument(f"name {name!r} contains {SEPARATOR!r}", "choose a name without it")
    if every is not None and (type(every) is not int or every < 1):
        raise InvalidArgument(f"every={every!r}", "expected a positive number of steps, or None")
    if not isinstance(timeout, int | float) or not 0 < timeout < math.inf:
        raise InvalidArgument(f"timeout={timeout!r}", "expected a positive number of seconds")


def _groups(settings: Mapping[str, Any], timeout: float) -> tuple[TorchGroup, Any]:
    """Return the group for captures and uploads, and the process group for votes, which a single rank lacks."""
    if not (dist.is_available() and dist.is_initialized()):
        if (ranks := rank_from_environment(None, None)[1]) > 1:
            raise FailedPrecondition(
                f"the job has {ranks} ranks, but no process group",
                "call torch.distributed.init_process_group before Run, and launch with --restart-together",
            )
    elif dist.get_world_size() > 1:
        if dist.get_backend() == "paramserver":
            raise InvalidArgument("Run does not work with the paramserver backend", "use nccl or gloo")
        TorchGroup(dist.group.WORLD).agree("Run", settings, timeout)
        uploads, votes = (dist.new_group(backend="gloo", timeout=_GROUP_TIMEOUT) for _ in range(2))
        return TorchGroup(uploads), votes
    return TorchGroup(None), None
