"""Opens the version with which a job begins, on all ranks together. This writes nothing to the storage.

A job takes over the run only when it begins to train. Otherwise, a script that is started to evaluate, or with a
setting that is rejected, would end the running job. An argument for read-only use would not cover the second case.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import secrets
import time
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.adapters.pytorch.common.connection import OptimizerClient, once_free
from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup
from paramserver.worker.adapters.pytorch.run.job.options import TIMEOUT_S, Options
from paramserver.worker.adapters.pytorch.run.state.restore import StoredState
from paramserver.worker.adapters.pytorch.run.store.local import LocalCopies
from paramserver.worker.adapters.pytorch.run.store.saved import read_saved
from paramserver.worker.adapters.pytorch.run.store.upload import Destination
from paramserver.worker.adapters.pytorch.run.store.watch import Watch
from paramserver.worker.api.client.client import Client, waits_for_opening
from paramserver.worker.environment import SERVERS, STORAGE
from paramserver.worker.group import WorkerGroup
from paramserver.worker.publish.runs import opening, storage
from paramserver.worker.publish.runs.reader import FileReader, RunReader
from paramserver.worker.publish.runs.store import BlockingCalls

log = logging.getLogger("paramserver")

_SERVERS_FIRST_S = 2.0
"""A call at the start gets this much extra time, because the servers' own error is more helpful than the watch's."""


def connect(
    servers: str | Sequence[str] | Client | None, options: Options, timeout: float, closing: contextlib.ExitStack
) -> tuple[BlockingCalls, frozenset[str]]:
    """Connect to the servers, unless there is only a storage. Also return the places that identify the run."""
    if servers is None and not os.environ.get(SERVERS, "").strip():
        if (location := options.storage or os.environ.get(STORAGE) or storage.SERVERS) != storage.SERVERS:
            return BlockingCalls(None, timeout), frozenset([storage.normalized(location)])
        cause = f"servers: none given, and {SERVERS} is not set"
        raise InvalidArgument(cause, "pass storage= or servers=, or start this with `paramserver launch`")
    connection = OptimizerClient(servers, None if timeout == TIMEOUT_S else timeout, TIMEOUT_S)
    closing.callback(connection.close)
    return BlockingCalls(connection.client, timeout), frozenset(connection.client.nodes.values())


class Opening:
    """Opens the newest local copy, or else the newest durable version, or else the version to start from."""

    def __init__(
        self,
        group: TorchGroup,
        calls: BlockingCalls,
        name: str,
        options: Options,
        closing: contextlib.ExitStack,
        *,
        copies: bool,
    ) -> None:
        self._group, self._calls, self._name, self._closing = group, calls, name, closing
        self._place = options.storage or os.environ.get(STORAGE) or "its storage"
        found = group.decide(lambda: self._find(options))
        self.token: str = found["job"]
        self.age_s: float = found["age_s"]
        """The age of the newest durable version."""
        self.destination = Destination(name, calls, shares := opening.shares_at(calls, found["address"]))
        if (step := found["step"]) is not None:
            self.destination.check_shared(self._watch(group), found["address"])
        self.holding = closing.enter_context(contextlib.ExitStack())
        """The servers keep the version that the job reads until this closes."""
        reader = None if step is None else self._open(f"{name}@{step}", shares.source)
        self.durable = reader.manifest if reader else None
        if group.leads:
            self.destination.store = self._store
            self.destination.newest = (reader.manifest, self._store.versions[-1].path) if reader else None
        self.local = LocalCopies(group, name, self.token, found["lineage"], self.durable, wanted=copies)
        closing.callback(self.local.close)
        closing.callback(setattr, self.destination, "closed", True)
        self.source, self.copied, self.forked = "", (copy := self.local.find()) is not None, False
        if copy is not None:
            reader, self.source = copy, " from its local copy"
        elif reader is None and (source := options.start_from) is not None:
            reader, self.source, self.forked = self._open(source, shares.location), f" of {source}", True
        self.stored: StoredState | None = None
        if reader is not None:
            group.collect(lambda: self._describe(reader, options.without if self.forked else ()))

    def _watch(self, group: WorkerGroup) -> Watch:
        return Watch(group, self._name, self._place, self._calls.timeout + _SERVERS_FIRST_S)

    def _find(self, options: Options) -> dict[str, Any]:
        watch, arguments = self._watch(WorkerGroup()), (self._calls, self._name, options.storage, options.keep)
        if (client := self._calls.client) is not None:
            watch.is_excused = lambda: waits_for_opening(client)
        self._store = store = once_free(lambda: watch.decide(lambda: opening.open_store(*arguments)))
        self._closing.callback(store.close)
        newest = store.head
        age_s = max(0.0, time.time() - (newest.time or math.inf)) if newest else math.inf
        found = {"address": store.address, "lineage": store.lineage, "step": newest and newest.step, "age_s": age_s}
        return found | {"job": secrets.token_hex(8)}

    def _open(self, source: str | Path, location: str | None) -> RunReader:
        """Open a saved file, `RUN` or `RUN@VERSION`."""
        readers: list[RunReader] = []

        def open_own() -> tuple[int, str | None]:
            if isinstance(source, Path):
                readers.append(read_saved(source))
            else:
                name, _, which = source.partition("@")
                version = opening.open_version(self._calls, name, which or None, location)
                readers.append(self.holding.enter_context(version))
            return readers[0].manifest.step, readers[0].manifest.position.get("job")

        group = self._group if isinstance(source, Path) else self._watch(self._group)
        if len(set(group.collect(open_own))) > 1:
            raise FailedPrecondition(f"the ranks found different versions in {source}", "name a step, as in run@100")
        if self._group.leads and isinstance(readers[0], FileReader) and not readers[0].version.resumable:
            message = "run %r begins with a milestone from within an iteration, and skips the rest of that iteration"
            log.warning(message, self._name)
        return readers[0]

    def _read(self, work: Coroutine[Any, Any, Any]) -> Any:
        return self._watch(WorkerGroup()).decide(lambda: self._calls.call(work))

    def _describe(self, reader: RunReader, without: Sequence[str]) -> None:
        self.stored = StoredState(reader, self._read, self._group.index)
        for name in without:
            if self.stored.objects.pop(name, None) is None:
                known = ", ".join(one for one in self.stored.objects if not one.startswith("."))
                raise InvalidArgument(f"without={name!r}, but that version has no such object", f"it has {known}")
