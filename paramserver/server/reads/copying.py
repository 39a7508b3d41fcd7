"""Copies the rows of keys in any order from the parts of a model (T3 lookups-change-nothing)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import numpy as np

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.numerics.tables.keys import Hashes
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.shard.machine.tables.shard import TableShard
from paramserver.server.shard.machine.tables.store.row_store import StepGone, ViewLost
from paramserver.wire.prepared import PartRead

Keys: TypeAlias = Sequence[tuple[int, Hashes]]
"""Pairs of a table's position and hashes."""


@dataclass(frozen=True, slots=True)
class ReadyPart:
    """A part whose replica satisfies a request. It had applied the log index `applied` before `version` was chosen."""

    shard: TableShard
    version: int
    age_ms: int
    applied: int


@dataclass(frozen=True, slots=True)
class Rows:
    """The rows of all keys of a request, in their order, and the state of each wanted part."""

    values: Flat
    age_ms: int
    parts: list[PartRead]


def copy_rows(parts: Sequence[ReadyPart], keys: Keys, size_bytes: int, *, may_wait: bool) -> Rows | Refusal | None:
    """Copy the rows from distinct parts, on any thread.

    Without `may_wait`, return None instead of waiting for an update that holds a table, or for pinned rows on disk.
    """
    # Synchronous parts are read at one version. Asynchronous parts share no version, and are read as they are now.
    version = None if parts[0].shard.asynchronous else min([part.version for part in parts])
    newest = [0] * len(parts)
    values, start = np.empty(size_bytes // FLOAT.itemsize, FLOAT), 0
    for table, hashes in keys:
        stop = start + parts[0].shard.stores[table].spec.dim * len(hashes)
        rows, start, missing = values[start:stop], stop, len(hashes)
        for at, part in enumerate(parts):
            if not missing:
                break
            copied = _copy_own(part.shard, table, hashes, version, rows, may_wait)
            if not isinstance(copied, int):
                return copied
            if version is None:
                newest[at] = max(newest[at], part.shard.stores[table].step)
            missing -= copied
        if missing:
            return invalid("keys", "hashes of the requested parts", f"{missing} others")
    # `newest` and the edits are taken after the rows, so they cover all that the rows include (R10).
    states, age_ms = [], 0
    for at, part in enumerate(parts):
        read = part.version if version is None else version
        states.append(PartRead(read, max(read, newest[at]), part.shard.edits.count, part.applied))
        age_ms = max(age_ms, part.age_ms)
    return Rows(values, age_ms, states)


def _copy_own(
    shard: TableShard, table: int, hashes: Hashes, version: int | None, rows: Flat, may_wait: bool
) -> int | Refusal | None:
    """Copy the rows of the keys that belong to this part, and return their number."""
    store = shard.stores[table]
    if not store.lock.acquire(may_wait):
        return None
    try:
        return store.lookup_own(hashes, version, rows)
    except StepGone:
        pass
    finally:
        store.lock.release()
    if not may_wait:
        return None
    try:
        return shard.lookup_pinned(table, hashes, version, rows)
    except ViewLost:
        now = shard.block_versions[-1].version
        message = f"the rows of version {version} are no longer kept; the current version is {now}"
        return Refusal(Reason.GONE, message, field="version", received=str(version), version=now)
