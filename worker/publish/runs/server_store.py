"""Stores a run's versions in the servers' memory (J1 complete-versions), and reports the list of a run in files."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from paramserver.common.checksum import digest
from paramserver.errors import DeadlineExceeded, FailedPrecondition, NotFound, ParameterServerError
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.publish.contents import Bytes
from paramserver.worker.publish.runs.history import History, Version, find
from paramserver.worker.publish.runs.manifest import PRIVATE, Manifest
from paramserver.worker.publish.runs.store import BlockingCalls, Shares, Store
from paramserver.worker.publish.runs.writer import RunWriter, send
from paramserver.worker.publish.staging import Staging
from paramserver.worker.transport.retry import TIMEOUT_S_MAX

STALL_S = 30.0
"""An upload is abandoned after this long without progress."""
BRIEF_S = 10.0
"""The limit for requests without which a job can continue. The lease expires after about the same time."""


class ServerStore(Store):
    """The constructor takes the run's lease, and raises RankTaken or SpecMismatch."""

    def __init__(self, calls: BlockingCalls, name: str, keep: int | None) -> None:
        self._calls, self._writer, self._stall_s = calls, RunWriter(calls.to, name), min(STALL_S, calls.timeout)
        calls.call(self._writer.start())
        self.name, self.keep, self.kept = name, keep or 1, self._writer.kept
        self.versions, self.lineage = self.kept.versions, self._writer.lineage
        self.head, self._has_stored = self.versions[-1] if self.versions else None, False
        self._uploads: dict[int, tuple[Staging, Future[None]]] = {}
        """Each staging model, and the renewal of its lease."""

    def take_over(self) -> None:
        """The lease is enough."""

    def stored_step(self) -> int:
        return self._calls.call(self._writer.stored_step(), self._stall_s)

    def begin(self, manifest: Manifest) -> tuple[int, int]:
        sizes = manifest.step, manifest.size, manifest.block_bytes
        if not self._has_stored and (needed := self.keep + 1 - len(self.versions)) > 1:
            self._calls.call(self._writer.check_room(needed, *sizes), self._stall_s)
        private = manifest.blobs.get(PRIVATE, ())
        staging = self._calls.call(self._writer.stage(*sizes, (), private), self._stall_s)
        self._uploads[staging.model] = staging, self._calls.start(staging.renew(), TIMEOUT_S_MAX)
        return staging.model, staging.epoch

    def commit(
        self,
        target: Any,
        manifest: Manifest,
        names: Sequence[str] = (),
        metric: float | None = None,
        *,
        resumable: bool = True,
    ) -> None:
        staging, named = self._uploads[target[0]][0], digest([manifest.to_bytes()])
        with _upload_may_expire():
            self._calls.call(self._writer.commit(staging, manifest.step, named, self.keep), self._stall_s)
        self._has_stored = True
        self._uploads.pop(target[0])[1]._job.end()

    def abandon(self, target: Any) -> None:
        with contextlib.suppress(KeyError, ParameterServerError):
            staging, renewal = self._uploads.pop(target[0])
            self._calls.start(staging.give_up(), TIMEOUT_S_MAX).exception()
            renewal._job.end()

    def give_names(self, path: str, names: Sequence[str], metric: float | None, *, promote: bool = False) -> None:
        raise FailedPrecondition(
            f"run {self.name!r} is stored on the servers, which keep no milestones", "pass storage="
        )

    def roll_back(self, which: int | str) -> Version:
        version = find(self.name, self.versions, which)
        self._calls.call(self._calls.call(self.kept.open(version)).verify())
        self._calls.call(self._writer.roll_back(version.step))
        return version

    def remove(self, which: int | str) -> Version:
        cause = f"run {self.name!r} is stored on the servers, which cannot delete a single version"
        raise FailedPrecondition(cause, "lower keep=, or delete the run")

    def close(self) -> None:
        with contextlib.suppress(ParameterServerError):  # The lease expires if the servers are unreachable.
            self._calls.call(self._writer.close(), BRIEF_S)

    # --- for a run in files

    @property
    def number(self) -> int:
        return self._writer.number

    def check_lease(self) -> None:
        """Raise if another job has taken the lease, or if the run was deleted."""
        self._writer._check_lease()

    def report(self, history: History) -> None:
        self._calls.call(self._writer.report(history), min(BRIEF_S, self._stall_s))


class ServerShares(Shares):
    senders = 32  # A server admits 64 streams per identity, and a share can need two.

    def __init__(self, calls: BlockingCalls) -> None:
        self._calls = calls

    def write(
        self,
        target: Any,
        first_block: int,
        data: Bytes,
        manifest: Manifest | None,
        progress: Callable[[], None] = lambda: None,
    ) -> None:
        parts = [(first_block, data)]
        parts += [(len(manifest.digests), np.frombuffer(manifest.to_bytes(), np.uint8))] if manifest else []
        with _upload_may_expire():
            self._calls.call(self._send(target[0], target[1], parts, progress), TIMEOUT_S_MAX)

    async def _send(self, model: int, epoch: int, parts: list[tuple[int, Bytes]], progress: Callable[[], None]) -> None:
        limit = asyncio.timeout(stall_s := min(STALL_S, self._calls.timeout))

        def stored(_size: int) -> None:
            progress()
            if not limit.expired():
                limit.reschedule(asyncio.get_running_loop().time() + stall_s)

        try:
            async with limit:
                await all_of(send(self._calls.to, model, epoch, first, data, stored) for first, data in parts)
        except TimeoutError:
            raise DeadlineExceeded(f"the servers stored no block for {stall_s:g} s") from None


@contextlib.contextmanager
def _upload_may_expire() -> Iterator[None]:
    """Turn the loss of a staging model into an error after which the job tries again.

    If the run itself was deleted, that next attempt raises NotFound before it uploads anything.
    """
    try:
        yield
    except NotFound as error:
        raise FailedPrecondition(
            "the servers discarded the upload, because this job was paused or disconnected for longer than its lease, "
            "or because the run was deleted"
        ) from error
