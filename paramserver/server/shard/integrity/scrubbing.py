"""Periodically verifies blocks in memory, to find flipped bits even in blocks that are never updated.

A block has the CRCs of its current and previous weights. Once it is idle, it also has the digest of its complete state
(`idle_hashing.py`). Each check recomputes these checksums and compares them with the recorded ones. `divergence.py`
acts on the findings.

With regular ticks, every block is checked once per period. Each job on the apply thread checks only a few blocks.
Checks that were missed during a long pause are not made up.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from paramserver.common.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.interface import APPLY_THREAD, WorkerThreads
from paramserver.server.shard.integrity.digests import Key
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.state import Shard

SCRUB_THREAD = "scrub"
BLOCKS_A_TURN = 8
ELAPSED_MS_MAX = 5000
"""A longer gap between two ticks is treated as this long."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of checking one block.

    `digest` is None if there is nothing to compare with other replicas. `wrong` describes any corruption.
    """

    key: Key
    digest: bytes | None
    wrong: str = ""
    rest: Callable[[], str] | None = None
    """A further check that is too slow for the apply thread. It returns the value for `wrong`."""


class Scrubber:
    """Schedules the checks of one group's blocks."""

    def __init__(
        self,
        machine: ShardMachine,
        threads: WorkerThreads,
        *,
        period_ms: int,
        found: Callable[[list[Finding]], None],
    ) -> None:
        self._machine = machine
        self._threads = threads
        self._period_ms = period_ms
        self._found = found
        self._cursor = (0, 0)
        """The (model, block index) to check next."""
        self._owed = 0.0
        """The number of blocks that are due for a check."""
        self._last_ms: int | None = None
        self._busy = False

    def tick(self, now_ms: int) -> None:
        """Start the checks that have become due. This may be called at any rate."""
        elapsed_ms = 0 if self._last_ms is None else min(now_ms - self._last_ms, ELAPSED_MS_MAX)
        self._last_ms = now_ms
        blocks = sum(shard.info.size for shard in self._machine.shards.values())
        self._owed = min(self._owed + blocks * elapsed_ms / self._period_ms, float(blocks))
        self._next()

    def _next(self) -> None:
        if self._busy or self._owed < 1:
            return
        self._busy = True
        turns = min(int(self._owed), BLOCKS_A_TURN)
        self._owed -= turns
        self._threads.run(APPLY_THREAD, lambda: self.check_blocks(turns), self._checked)

    def _checked(self, findings: list[Finding]) -> None:
        if any(finding.rest for finding in findings):
            self._threads.run(SCRUB_THREAD, lambda: [_finished(finding) for finding in findings], self._checked)
            return
        self._busy = False
        if findings:
            self._found(findings)
        self._next()

    def check_blocks(self, turns: int) -> list[Finding]:
        """Check the next `turns` blocks. This runs on the apply thread."""
        findings = []
        shards = self._machine.shards
        for _ in range(turns):
            at = self._advance(shards)
            if at is None:
                break
            model, index = at
            findings.append(check_block(shards[model], index))
        return findings

    def _advance(self, shards: Mapping[int, Shard]) -> tuple[int, int] | None:
        model, index = self._cursor
        order = sorted(shards)
        if not order:
            return None
        if model not in shards or index >= shards[model].info.size:
            model, index = next((each for each in order if each > model), order[0]), 0
        self._cursor = (model, index + 1)
        return model, index


def check_block(shard: Shard, index: int) -> Finding:
    """Compare a block in memory with the checksums from when it was computed."""
    create, block = shard.info.create, shard.block_versions[index]
    key = Key(create.model, shard.info.block_at(index), block.version)
    known = block.digest_of(block.version)
    for values, expected, name in (
        (block.weights, block.crc, "weights"),
        (block.previous, block.previous_crc, "weights of the version before"),
    ):
        if values is not None and crc32c(values.data.cast("B")) != expected:
            return Finding(key, None, f"the {name} changed in memory")
    if known is not None and shard.state_digest(index, block.version, block.weights) != known:
        return Finding(key, None, "its optimizer state changed in memory")
    return Finding(key, known, rest=shard.check_rest(index))


def _finished(finding: Finding) -> Finding:
    return finding if finding.rest is None else Finding(finding.key, finding.digest, finding.rest())
