"""Uploads one version on a background thread, together with the same thread of every other rank."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any, TypeVar

import numpy as np

from paramserver.common.checksum import digest
from paramserver.worker.adapters.pytorch.run.capture import Captured
from paramserver.worker.api.client import Client
from paramserver.worker.api.group import WorkerGroup
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.errors import DeadlineExceeded
from paramserver.worker.publish.connection import calls_of, connection_of
from paramserver.worker.publish.runs.manifest import Manifest
from paramserver.worker.publish.runs.writer import RunWriter, send
from paramserver.worker.publish.staging import Staging
from paramserver.worker.transport.retry import TIMEOUT_S_MAX

T = TypeVar("T")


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
    ) -> None:
        """`following` waits for what the next step has seen, which is stored with the version."""
        super().__init__(name="paramserver-run", daemon=True)
        self._client, self._writer, self._group, self._stall_s = client, writer, group, stall_s
        self.share, self.manifest = share, manifest
        self._following = following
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
            if target := group.decide(lambda: self._stage(digests)):
                group.collect(lambda: self._call(self._send(*target, len(digests)), TIMEOUT_S_MAX))
                group.decide(self._commit)
            self.stored = True
        except Exception as error:
            self.error = error
        self.seconds = time.monotonic() - began
        if self._renewal is not None and self._staging is not None and not calls_of(self._client).closed:
            self._renewal._job.end()
            if not self.stored:
                self._start(self._staging.give_up(), TIMEOUT_S_MAX).exception()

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
        self._staging = self._call(self._writer.stage(step, size, block_bytes))
        self._renewal = self._start(self._staging.keep(), TIMEOUT_S_MAX)
        return self._staging.model, self._staging.epoch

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
