"""Uploads one version on a background thread, together with the same thread of every other rank."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import numpy as np

from paramserver.common.checksum import digest
from paramserver.worker.adapters.pytorch.run.state.capture import Captured
from paramserver.worker.api.client import Client
from paramserver.worker.api.group import WorkerGroup
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.errors import DeadlineExceeded, ParameterServerError, ResourceExhausted
from paramserver.worker.publish.connection import calls_of, connection_of
from paramserver.worker.publish.runs.manifest import Manifest
from paramserver.worker.publish.runs.storage import MANIFEST, SHARE, Storage
from paramserver.worker.publish.runs.writer import RunWriter, send
from paramserver.worker.publish.staging import Staging
from paramserver.worker.transport.retry import TIMEOUT_S_MAX

log = logging.getLogger("paramserver")

T = TypeVar("T")

SENDERS_MAX = 32
"""How many ranks send to the servers at once. A server admits 64 streams per identity, and a share can need two."""


class Upload(threading.Thread):
    """One attempt to store a version. It succeeds or fails on all ranks alike.

    The training thread must not use `group` until this thread has ended. The attempt fails if the servers make no
    progress for `stall_s` seconds.
    """

    def __init__(
        self,
        client: Client,
        writer: RunWriter,
        group: WorkerGroup,
        share: Captured,
        manifest: Manifest,
        stall_s: float,
        following: Callable[[], Any] | None = None,
        *,
        files: Storage | None = None,
        milestone: tuple[Sequence[str], float | None] = ((), None),
    ) -> None:
        """`following` waits for what the next step has seen, which is stored with the version.

        Without `files`, the version goes to the servers. `milestone` has its names and its metric.
        """
        super().__init__(name="paramserver-run", daemon=True)
        self._client, self._writer, self._group, self._stall_s = client, writer, group, stall_s
        self.share, self.manifest = share, manifest
        self._following, self._files, self.milestone = following, files, milestone
        self.stored = False
        self.error: Exception | None = None
        self.seconds = 0.0
        self._staging: Staging | None = None
        self._renewal: Future[None] | None = None
        self._trailer = b""
        """The manifest's bytes, which only rank 0 has."""

    def run(self) -> None:
        began, group = time.monotonic(), self._group
        try:
            digests = [one for own in group.collect(self._digests) for one in own]
            if self._following is not None:
                self.manifest.position["following"] = group.collect(self._following)
            if self._files is not None:
                self._to_files(self._files, replace(self.manifest, digests=digests))
            elif target := group.decide(lambda: self._stage(digests)):
                for wave in range(-(-group.size // SENDERS_MAX)):
                    group.collect(partial(self._send_in, wave, *target, len(digests)))
                group.decide(self._commit)
            self.stored = True
        except Exception as error:
            self.error = error
        self.seconds = time.monotonic() - began
        if self._renewal is not None and self._staging is not None and not calls_of(self._client).closed:
            self._renewal._job.end()
            if not self.stored:
                self._start(self._staging.give_up(), TIMEOUT_S_MAX).exception()

    def _to_files(self, files: Storage, manifest: Manifest) -> None:
        group, writer, blocks = self._group, self._writer, self.share.division.blocks

        def prepare() -> str | None:
            if self._call(writer.stored_step()) >= manifest.step:
                return None  # An earlier attempt, whose response was lost, stored this step.
            self._tidy()
            self._call(writer.check_room(manifest.step, manifest.size, manifest.block_bytes))
            return writer.new_path(manifest.step)

        def write() -> None:
            if own := blocks[group.index]:
                files.write(f"{path}/{SHARE}{own.start}", self.share.data.data)
            if group.leads:
                files.write(f"{path}/{MANIFEST}", manifest.to_bytes())

        if (path := group.decide(prepare)) is None:
            return
        try:
            group.collect(write)
            group.decide(lambda: self._call(writer.add(path, manifest, *self.milestone)))
        except ResourceExhausted:
            if group.leads:  # Do not leave the disk full.
                self._tidy()
            raise
        self.stored = True
        if group.leads:
            self._tidy()

    def _tidy(self) -> None:
        try:
            self._call(self._writer.unlisted())()
        except ParameterServerError as error:  # The next version tries again.
            log.warning("run %r could not delete its expired versions: %s", self._writer.name, error.cause)

    def _start(self, work: Coroutine[Any, Any, T], timeout: float) -> Future[T]:
        what = f"storing step {self.manifest.step}"
        return calls_of(self._client).start(work, timeout, what, lambda: self._client._catalogue.problem)

    def _call(self, work: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
        return calls_of(self._client).result(self._start(work, timeout or self._stall_s))

    def _digests(self) -> list[str]:
        for event in self.share.events:
            event.synchronize()
        return [digest([block.data]).hex() for block in self.share.data.reshape(-1, self.manifest.block_bytes)]

    def _stage(self, digests: list[str]) -> tuple[int, int] | None:
        """Create the staging model. Return None if an earlier attempt, whose response was lost, stored this step."""
        step, block_bytes = self.manifest.step, self.manifest.block_bytes
        if self._call(self._writer.stored_step()) >= step:
            return None
        self._trailer = replace(self.manifest, digests=digests).to_bytes()
        size = len(digests) * block_bytes + len(self._trailer)
        self._call(self._writer.check_room(step, size, block_bytes))
        self._staging = self._call(self._writer.stage(step, size, block_bytes))
        self._renewal = self._start(self._staging.keep(), TIMEOUT_S_MAX)
        return self._staging.model, self._staging.epoch

    def _send_in(self, wave: int, model: int, epoch: int, blocks: int) -> None:
        if self._group.index // SENDERS_MAX == wave:
            self._call(self._send(model, epoch, blocks), TIMEOUT_S_MAX)

    async def _send(self, model: int, epoch: int, blocks: int) -> None:
        parts = [(self.share.division.blocks[self._group.index].start, self.share.data)]
        parts += [(blocks, np.frombuffer(self._trailer, np.uint8))] if self._trailer else []
        to, limit = connection_of(self._client), asyncio.timeout(self._stall_s)

        def progress(_size: int) -> None:
            if not limit.expired():
                limit.reschedule(asyncio.get_running_loop().time() + self._stall_s)

        try:
            async with limit:
                await all_of(send(to, model, epoch, first, data, progress) for first, data in parts)
        except TimeoutError:
            raise DeadlineExceeded(f"the servers stored no block for {self._stall_s:g} s") from None

    def _commit(self) -> None:
        assert self._staging is not None
        self._call(self._writer.commit(self._staging, self.manifest.step, digest([self._trailer])))
