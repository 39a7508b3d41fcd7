"""Reports one `Pull` or `Lookup` call to the node's read metrics (`observe/reads.py`)."""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import Literal

from paramserver.common.errors import Reason, Refusal
from paramserver.server.calls.read_budget import NoRoom
from paramserver.server.observe.reads import ReadLabels, Reads, read_labels
from paramserver.server.reads.pull import PullRequirement
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.wire.frames import BlockFrame


class ReadMeter:
    """A context manager around one read. The read counts as served once its first frame is ready.

    A read of a model that the replica does not know is not counted, because the model then has no name.
    """

    def __init__(
        self, reads: Reads, replica: ShardLeader | None, wanted: PullRequirement, kind: Literal["lookup", "pull"]
    ) -> None:
        self._reads = reads
        self._confirmed = wanted.linearizable or wanted.bounded_ms > 0
        self._arrived_s = asyncio.get_running_loop().time()
        self._labels: ReadLabels | None = None
        """None if the read has been counted, or will not be."""
        if replica is not None and (shard := replica.shard(wanted.model)) is not None:
            self._labels = read_labels(
                shard.info.create.spec.name,
                kind,
                linearizable=wanted.linearizable,
                bounded=wanted.bounded_ms > 0,
                exact=wanted.exact,
                unconfirmed=wanted.unconfirmed,
            )

    def ready(self, frame: BlockFrame) -> None:
        if self._labels is not None:
            seconds = asyncio.get_running_loop().time() - self._arrived_s
            self._reads.served(self._labels, seconds, frame.age_ms if self._confirmed else None)
            self._labels = None

    def __enter__(self) -> ReadMeter:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._labels is not None and isinstance(error, Refusal | NoRoom):
            self._reads.rejected(self._labels, error.reason if isinstance(error, Refusal) else Reason.BUSY)
