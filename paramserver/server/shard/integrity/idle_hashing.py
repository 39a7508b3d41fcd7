"""Hashes the last version of a model that has stopped training (D1 compared-digests).

Most versions get no digest when they are computed (`machine/hashing.py`). The last one needs it, because no further
update would reveal a wrong optimizer state. That digest also ends any doubt about an earlier version, which a third
replica may not have hashed.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from paramserver.consensus.runtime.interface import APPLY_THREAD, WorkerThreads
from paramserver.server.shard.integrity.digests import Key
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.state import BlockVersion, Shard

IDLE_TICKS = 10
"""A model is idle after this many ticks without an update. The node ticks about once per second."""


class IdleHashing:
    """Watches the models of one replica, and passes the digest of each block of an idle model to `found`."""

    def __init__(self, machine: ShardMachine, threads: WorkerThreads, found: Callable[[Key, bytes], None]) -> None:
        self._machine = machine
        self._threads = threads
        self._found = found
        self._ticks_left: dict[int, int] = {}
        """For each model that was updated and not hashed since, the ticks until it is idle."""

    def updated(self, model: int) -> None:
        self._ticks_left[model] = IDLE_TICKS

    def tick(self) -> None:
        for model in list(self._ticks_left):
            self._ticks_left[model] -= 1
            if not self._ticks_left[model]:
                del self._ticks_left[model]
                if (shard := self._machine.shards.get(model)) is not None:
                    self._hash_from(shard, 0)

    def _hash_from(self, shard: Shard, index: int) -> None:
        """Hash one block per job, so that other models' updates can run in between."""
        if index < shard.info.create.blocks:
            self._threads.run(APPLY_THREAD, partial(shard.hashed, index), partial(self._hashed, shard, index))

    def _hashed(self, shard: Shard, index: int, block: BlockVersion) -> None:
        model = shard.info.create.model
        if model in self._ticks_left or self._machine.shards.get(model) is not shard:
            return  # Training has resumed, or the shard was deleted or replaced.
        if digest := block.digest_of(block.version):
            self._found(Key(model, shard.info.block_at(index), block.version), digest)
        self._hash_from(shard, index + 1)
