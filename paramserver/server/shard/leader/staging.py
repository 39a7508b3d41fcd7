"""Proposes the commands that apply staged sums (S19 staged-sums).

Ranks can ask the leader to hold a step's gradient sums instead of applying them. Each rank later "releases" the step,
which allows the update. If a model's blocks are striped across its groups, the leader logs each held sum as soon as it
is complete, so that replication overlaps the backward pass. Replicas store such a "staged" sum without applying it.
After the release, one small `ApplyStaged` command applies many sums.

Only the leader has this state. The aggregator clears it when it drops its sums.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby
from weakref import WeakMethod

from paramserver.common.checksum import crc32c
from paramserver.consensus.runtime.interface import Outcome, Refused
from paramserver.server.shard.leader.block_sum import BlockSum
from paramserver.server.shard.leader.proposer import ShardProposer
from paramserver.server.shard.machine.commands import ApplyStaged, CreateShard, encode

COMMAND_BYTES_MAX = 16 << 20
"""The maximum bytes of weights that one command updates. If a snapshot is in progress, it retains the old version of
every weight that a command changes. This limit keeps that amount small enough for the snapshot.
"""


class ReleasedSums:
    """The staged sums of one model that are released, but whose `ApplyStaged` is not yet proposed.

    `refused` is called if the log rejects a command for any reason other than being busy.
    """

    def __init__(self, create: CreateShard, leader: ShardProposer, refused: Callable[[Refused], None]) -> None:
        self._create = create
        self._leader = leader
        self._refused = WeakMethod(refused)  # A reference cycle would keep a deleted model in memory.
        self._due: list[BlockSum] = []

    def __bool__(self) -> bool:
        return bool(self._due)

    def add(self, block_sum: BlockSum) -> None:
        """Queue a released sum. Sums that are added while the leader handles one event share a command."""
        self._due.append(block_sum)
        self.propose_again()

    def propose_again(self) -> None:
        if self._due:
            self._leader.effects.post(self._propose)

    def clear(self) -> None:
        self._due.clear()

    def _propose(self) -> None:
        """Propose `ApplyStaged` for the sums that the log has accepted.

        A sum that is not in the log yet must wait. Otherwise `ApplyStaged` could apply an earlier staged sum of the
        same block.
        """
        alive = [one for one in self._due if one.alive]
        self._due = [one for one in alive if not one.logged]
        for sums in self._batches([one for one in alive if one.logged]):
            first, create = sums[0], self._create
            command = ApplyStaged(
                model=create.model,
                generation=create.generation,
                view=first.view,
                step=first.step,
                norm=first.norm,
                blocks=tuple(one.block for one in sums),
            )
            payload = encode(command)
            self._leader.propose(payload, crc32c(payload), partial(self._proposed, sums))

    def _batches(self, sums: list[BlockSum]) -> Iterator[list[BlockSum]]:
        size = max(1, COMMAND_BYTES_MAX // self._create.spec.block_bytes)
        for _, alike in groupby(sums, lambda one: (one.view, one.step, one.norm)):
            same = list(alike)
            yield from (same[start : start + size] for start in range(0, len(same), size))

    def _proposed(self, sums: list[BlockSum], outcome: Outcome) -> None:
        if isinstance(outcome, Refused) and any(one.alive for one in sums):
            if outcome.busy:
                self._due += sums
            elif refused := self._refused():
                refused(outcome)
        self._leader.effects.flush()
