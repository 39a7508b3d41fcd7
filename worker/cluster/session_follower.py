"""Keeps a session file up to date while the cluster's nodes change."""

from __future__ import annotations

import asyncio
import logging

from paramserver.errors import SessionFileError
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.session import SessionFile

log = logging.getLogger("paramserver")


class SessionFollower:
    """Writes the file outside the event loop, one change after another."""

    def __init__(self, file: SessionFile, cluster: Cluster) -> None:
        self._file = file
        self._cluster = cluster
        self._is_stale = False
        self._writing: asyncio.Task[None] | None = None

    def changed(self) -> None:
        self._is_stale = True
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._write(), name="session file")

    async def _write(self) -> None:
        while self._is_stale:
            self._is_stale = False
            addresses = [node.address for node in self._cluster.nodes.values()]
            try:
                await asyncio.to_thread(self._file.follow, self._cluster.named, addresses)
            except SessionFileError as error:
                log.warning("%s; after a restart, this worker needs a current address of the cluster", error.cause)
