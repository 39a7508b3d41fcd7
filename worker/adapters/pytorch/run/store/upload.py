"""Uploads one version from all ranks together, usually on a background thread."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from paramserver.errors import Closed, DeadlineExceeded, FailedPrecondition, RankTaken
from paramserver.worker.adapters.pytorch.run.state.capture import Captured
from paramserver.worker.adapters.pytorch.run.store.watch import STALL_S, Watch
from paramserver.worker.environment import forbid_restart
from paramserver.worker.group import WorkerGroup
from paramserver.worker.publish.runs.history import Version
from paramserver.worker.publish.runs.manifest import Manifest
from paramserver.worker.publish.runs.opening import shares_at
from paramserver.worker.publish.runs.storage import NO_CACHE
from paramserver.worker.publish.runs.store import BlockingCalls, Shares, Store

_MEASUREMENTS = {"costs": None, "pauses": None}


class Label(NamedTuple):
    """The milestone names for a version, and the metric if one of them is "best"."""

    names: tuple[str, ...] = ()
    metric: float | None = None


@dataclass(frozen=True, slots=True)
class Draft:
    """A copy of the state that is to become a version. Its manifest has no digests yet."""

    share: Captured
    manifest: Manifest
    label: Label = Label()  # noqa: RUF009
    resumable: bool = True
    following: Callable[[], Any] | None = None
    """Waits for what the next step has seen, which is stored with the version."""


class Destination:
    """The servers or the files that hold a run's versions. Only rank 0 has `store` and `newest`.

    All ranks of a watch's group must call a method together. It succeeds or fails on all of them alike.
    """

    store: Store

    def __init__(self, name: str, calls: BlockingCalls, shares: Shares) -> None:
        self.name, self.timeout, self._shares, self.location = name, calls.timeout, shares, shares.location
        self.place, self._calls, self._writing_ranks = shares.location or "the servers", calls, 0
        self.newest: tuple[Manifest, Any] | None = None
        """The version that this job has last stored or restored, and its path."""
        self.closed = False

    def watch(self, group: WorkerGroup) -> Watch:
        return Watch(group, self.name, self.place, self.timeout)

    def take_over(self, watch: Watch) -> None:
        """Stop earlier jobs from storing versions, unless these ranks have already done so (J2 one-job)."""
        if self._writing_ranks < watch.group.size:
            self._change(watch, lambda: None if self._writing_ranks else self.store.take_over())
            self.check_shared(watch, watch.group.decide(lambda: self.store.address))
            self._writing_ranks = watch.group.size

    def check_shared(self, watch: Watch, address: Any) -> None:
        if not all(seen := watch.collect(shares_at(self._calls, address).is_visible)):
            cause = f"rank {seen.index(False)} does not see the files that rank 0 writes to {self.location}"
            raise FailedPrecondition(cause, f'mount it on every machine, or pass a URL or "servers"; {NO_CACHE}')

    def upload(self, watch: Watch, draft: Draft) -> None:
        self.take_over(watch)
        group, share = watch.group, draft.share
        if draft.label.names and draft.resumable and group.decide(lambda: self._has(draft.manifest)):
            self.rename(watch, draft.label, promote=True)
            return
        digests = [one for own in group.collect(share.digests) for one in own]
        if draft.following is not None:
            draft.manifest.position["following"] = group.collect(draft.following)
        manifest = replace(draft.manifest, digests=digests)

        def begin() -> Any:
            # An earlier attempt, whose response was lost, may have stored this step.
            return None if draft.resumable and self.store.stored_step() >= manifest.step else self.store.begin(manifest)

        def write(wave: int) -> None:
            if group.index // self._shares.senders == wave:
                first = share.division.blocks[group.index].start
                self._shares.write(target, first, share.data, manifest if group.leads else None, watch.progress)

        def commit() -> None:
            if self.closed:  # Another run may have reused the share's memory.
                raise Closed(f"run {self.name!r} was closed during the upload")
            self.store.commit(target, manifest, *draft.label, resumable=draft.resumable)
            self.newest = manifest, target

        if (target := self._change(watch, begin)) is None:
            return
        try:
            for wave in range(-(-group.size // self._shares.senders)):
                watch.collect(partial(write, wave))
            self._change(watch, commit)
        except Exception:
            if group.leads:
                (cleaning := threading.Thread(target=self.store.abandon, args=(target,), daemon=True)).start()
                cleaning.join(0 if watch.stalled else min(STALL_S, self.timeout))
            raise
        self._tidy(watch)

    def rename(self, watch: Watch, label: Label, *, promote: bool = False) -> None:
        """Give the names to `newest`. With `promote`, a restart also resumes from it."""

        def change() -> None:
            assert self.newest is not None
            self.store.give_names(self.newest[1], *label, promote=promote)

        self.take_over(watch)
        self._change(watch, change)
        self._tidy(watch)

    def listed(self) -> tuple[Manifest, Version] | None:
        """Return `newest` and its entry in the list, unless it has expired."""
        if (newest := self.newest) is None:
            return None
        return next(((newest[0], one) for one in self.store.versions if one.path and one.path == newest[1]), None)

    def _has(self, manifest: Manifest) -> bool:
        """Return whether a milestone from within the iteration already has this complete state."""
        both = (manifest, newest[0]) if (newest := self.listed()) else ()
        states = [(one.step, one.objects, one.position | _MEASUREMENTS) for one in both]
        return bool(states) and states[0] == states[1]

    def _change(self, watch: Watch, work: Callable[[], Any]) -> Any:
        def change() -> Any:
            try:
                return work()
            except RankTaken as taken:
                if self.location is not None:  # A restart would take the run back from the other job.
                    forbid_restart(taken.cause)
                raise

        return watch.decide(change)

    def _tidy(self, watch: Watch) -> None:
        with contextlib.suppress(DeadlineExceeded):  # The watch has warned, and the next version tries again.
            watch.decide(lambda: self.store.tidy())


class Upload(threading.Thread):
    """One attempt to store a version in the background. The training thread must not use `group` until it has ended."""

    def __init__(self, destination: Destination, group: WorkerGroup, draft: Draft) -> None:
        super().__init__(name="paramserver-run", daemon=True)
        self._destination, self._watch, self.draft = destination, destination.watch(group), draft
        self.stored = False
        self.error: Exception | None = None
        self.seconds = 0.0
        self._settled = threading.Event()
        self._watch.on_stall = self._settled.set

    def run(self) -> None:
        began = time.monotonic()
        try:
            self._destination.upload(self._watch, self.draft)
            self.stored = True
        except Exception as error:
            self.error = error
        self.seconds = time.monotonic() - began
        self._settled.set()

    def stalls(self) -> bool:
        """Wait until the upload has ended or stalled. All ranks get the same result."""
        self._settled.wait()
        return self._watch.stalled
