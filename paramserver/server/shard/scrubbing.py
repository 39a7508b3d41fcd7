"""Checks blocks in memory even if they are not updated, to find flipped bits early.

Owns which block is next, and the pace. A block is compared with what was noted when it was computed: the CRCs of both
versions, and the digest of its whole state. Invariants: every block is checked once in a period, if time passes evenly;
a job on the apply thread is short (a few blocks); work missed during a pause is not made up for. Must not know: what
follows from a finding.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from paramserver.common.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.interface import APPLY_THREAD, WorkerThreads
from paramserver.server.shard.digests import Key
from paramserver.server.shard.machine import ShardMachine
from paramserver.server.shard.state import Shard

SCRUB_THREAD = "scrub"
BLOCKS_A_TURN = 8
ELAPSED_MS_MAX = 5000
"""A longer pause counts as this long."""


@dataclass(frozen=True, slots=True)
class Finding:
    """`digest` None: nothing to compare with other replicas yet. `wrong`: how memory differs from what was computed."""

    key: Key
    digest: bytes | None
    wrong: str = ""
    rest: Callable[[], str] | None = None
    """A check that is too long for the apply thread. It returns `wrong`."""


class Scrubber:
    """Of one group."""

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
        """(model, index) of the next block."""
        self._owed = 0.0
        """Blocks that are due."""
        self._last_ms: int | None = None
        self._busy = False

    def tick(self, now_ms: int) -> None:
        """Time passed; may be called at any rate."""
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
        self._threads.run(APPLY_THREAD, lambda: self.look(turns), self._looked)

    def _looked(self, findings: list[Finding]) -> None:
        if any(finding.rest for finding in findings):
            self._threads.run(SCRUB_THREAD, lambda: [_finished(finding) for finding in findings], self._looked)
            return
        self._busy = False
        if findings:
            self._found(findings)
        self._next()

    def look(self, turns: int) -> list[Finding]:
        """Check the next blocks, on the apply thread."""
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
    """Compare a block in memory with what was noted when it was computed."""
    create, block = shard.info.create, shard.published[index]
    key = (create.model, shard.info.block_at(index), block.version)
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
