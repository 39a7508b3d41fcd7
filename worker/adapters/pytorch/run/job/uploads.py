"""Runs one upload at a time in the background, and decides what its failure means for the job."""

from __future__ import annotations

import logging
import math
import os
import time
from dataclasses import replace

from paramserver.errors import InvalidArgument, NotFound, ParameterServerError, RankTaken, ResourceExhausted
from paramserver.worker.adapters.pytorch.run.job.pacing import Pacer
from paramserver.worker.adapters.pytorch.run.store.local import LocalCopies
from paramserver.worker.adapters.pytorch.run.store.upload import Destination, Draft, Upload
from paramserver.worker.environment import GRACE
from paramserver.worker.group import WorkerGroup
from paramserver.worker.publish.runs.history import KEEP
from paramserver.worker.transport.retry import Backoff, BackoffOptions

log = logging.getLogger("paramserver")

BACKOFF = BackoffOptions(first_ms=250, most_ms=500)
ASSUMED_GRACE_S = 10.0
"""The grace period without the launcher. This is Docker's, which is shorter than those of torchrun and Kubernetes."""


def may_pass(error: Exception) -> bool:
    """Return whether a later attempt may succeed."""
    return isinstance(error, ParameterServerError) and not isinstance(error, RankTaken | NotFound)


class Uploads:
    """All ranks must make the same calls, except for `wait`. Only the uploads' threads use `group`."""

    def __init__(
        self, to: Destination, group: WorkerGroup, pacer: Pacer, local: LocalCopies, step: int, keep: int | None
    ) -> None:
        self._to, self._group, self._pacer, self._local = to, group, pacer, local
        self.step = step
        """The durable step on which all ranks agree."""
        self._keep = keep or (KEEP if to.location else 1)
        self._grace_s, self._has_stored = float(os.environ.get(GRACE, math.inf)), False
        self._upload_s: float | None = None
        self.current: Upload | None = None
        self.error: Exception | None = None
        """Why the last upload failed, or None if it succeeded."""

    @property
    def durable_step(self) -> int:
        upload = self.current
        return upload.draft.manifest.step if upload is not None and upload.stored else self.step

    @property
    def busy(self) -> bool:
        return self.current is not None and self.current.is_alive()

    def can_wait(self) -> bool:
        """Return whether the grace period of a signal has ample room for another step before the upload."""
        grace_s = float(os.environ.get(GRACE, ASSUMED_GRACE_S))
        upload_s = 0.4 * grace_s if self._upload_s is None else self._upload_s
        return not self.error and 4 * self._pacer.stop_s(0) + 2 * upload_s < grace_s

    def begin(self, draft: Draft) -> None:
        self.current = Upload(self._to, self._group, draft)
        self._local.set_uploading(True)
        self.current.start()

    def wait(self) -> Exception | None:
        """Wait for the current upload, and return the last error. A single rank may call this."""
        if self.current is None:
            return self.error
        self.current.join()
        return self.current.error

    def make_way(self) -> bool:
        """Wait until the next upload can begin. Return False instead if training should not wait for the storage."""
        if self.current is not None and (self.error or self.current.stalls()):
            return False
        self.collect()
        return True

    def finish(self, group: WorkerGroup, deadline: float) -> None:
        """Wait for the current upload, and repeat it until it succeeds or the deadline has passed."""
        backoff = Backoff(BACKOFF)
        while (upload := self.current) is not None:
            self.collect()
            if self.error and group.decide(lambda: time.monotonic() < deadline):
                time.sleep(backoff.next_s())
                self.begin(replace(upload.draft, following=None))

    def collect(self) -> None:
        """Wait for the current upload. Warn if a later one may succeed in its place, and raise any other error."""
        if (upload := self.current) is None:
            return
        upload.join()
        self.step, self.current, error = self.durable_step, None, upload.error
        name, place = self._to.name, self._to.place
        self._local.set_uploading(False)
        self._has_stored |= upload.stored
        self._pacer.uploaded(upload.seconds if upload.stored else None)
        if error is None:
            if self.error and self._group.leads:
                log.warning("run %r has reached %s again, and has stored step %d", name, place, self.step)
            self.error = None
            # An upload in the background first waits for the result of a step.
            self._upload_s = max(0.0, upload.seconds - bool(upload.draft.following) * self._pacer.stop_s(0))
            self._check_grace(self._upload_s)
            return
        if isinstance(error, ResourceExhausted | InvalidArgument) and not self._has_stored:
            size = sum(upload.draft.share.division.sizes)
            times = f"{self._keep + 1} times" if self._keep > 1 else "twice"
            cause = f"{place} cannot store run {name!r}, which needs room for {times} {size:,} bytes"
            raise type(error)(f"{cause}: {error.cause}", error.hint) from None
        if not isinstance(error, ParameterServerError) or not may_pass(error):
            raise error
        self.error = error
        if self._group.leads:
            message = "run %r could not store step %d, so a restart would resume at step %d: %s"
            log.warning(message, name, upload.draft.manifest.step, self.step, error.cause)

    def _check_grace(self, upload_s: float) -> None:
        if (needed_s := self._pacer.stop_s(upload_s)) > self._grace_s and self._group.leads:
            message = "run %r needs about %.1f s to end a step and store it, but is killed %g s after SIGTERM; "
            message += "raise --grace and the scheduler's grace period to %d s"
            log.warning(message, self._to.name, needed_s, self._grace_s, math.ceil(2 * needed_s))
            self._grace_s = math.inf
