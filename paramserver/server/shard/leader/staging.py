"""Proposes the commands that apply staged sums (S19 staged-sums).

Ranks can ask the leader to hold a step's gradient sums instead of applying them. Each rank later "releases" the step,
which allows the update. If a model's blocks are striped across its groups, the leader logs each held sum as soon as it
is complete, so that replication overlaps the backward pass. Replicas store such a "staged" sum without applying it.
After the release, one small `ApplyStaged` command applies many sums.

Only the leader has this state. The aggregator clears it when it drops its sums.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from weakref import WeakMethod

from paramserver.common.checksum import crc32c
from paramserver.consensus.runtime.interface import Outcome, Refused
from paramserver.server.shard.leader.block_sum import CompleteRun
from paramserver.server.shard.leader.proposer import ShardProposer
from paramserver.server.shard.machine.commands import ApplyStaged, encode
from paramserver.server.shard.machine.info import ShardInfo

COMMAND_BYTES_MAX = 16 << 20
"""The maximum bytes of weights that one command updates. If a snapshot is in progress, it retains the old version of
every weight that a command changes. This limit keeps that amount small enough for the snapshot.
"""


class ReleasedSums:
    """The staged sums of one model that are released, but whose `ApplyStaged` is not yet proposed.

    `refused` is called if the log rejects a command for any reason other than being busy.
    """

    def __init__(self, info: ShardInfo, leader: ShardProposer, refused: Callable[[Refused], None]) -> None:
        self._info = info
        self._leader = leader
        self._refused = WeakMethod(refused)  # A reference cycle would keep a deleted model in memory.
        self._due: list[CompleteRun] = []

    def __bool__(self) -> bool:
        return bool(self._due)

    def add(self, run: CompleteRun) -> None:
        """Queue released sums. Runs that are added while the leader handles one event share a command."""
        self._due.append(run)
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
        alive = [one for one in self._due if one.open_blocks]
        self._due = [one for one in alive if not one.logged]
        for runs in self._batches([one for one in alive if one.logged]):
            first, create = runs[0], self._info.create
            command = ApplyStaged(
                model=create.model,
                generation=create.generation,
                view=first.view,
                step=first.step,
                norm=first.norm,
                blocks=tuple(self._info.numbers[index] for one in runs for index in one.indexes),
            )
            payload = encode(command)
            self._leader.propose(payload, crc32c(payload), partial(self._proposed, runs))

    def _batches(self, runs: list[CompleteRun]) -> list[list[CompleteRun]]:
        """Divide the runs into those that share a command."""
        blocks_max = COMMAND_BYTES_MAX // self._info.create.spec.block_bytes
        batches: list[list[CompleteRun]] = []
        shared, blocks = None, 0
        for run in runs:
            if shared != (run.view, run.step, run.norm) or blocks + len(run.indexes) > blocks_max:
                shared, blocks = (run.view, run.step, run.norm), 0
                batches.append([])
            batches[-1].append(run)
            blocks += len(run.indexes)
        return batches

    def _proposed(self, runs: list[CompleteRun], outcome: Outcome) -> None:
        if isinstance(outcome, Refused) and any(one.open_blocks for one in runs):
            if outcome.busy:
                self._due += runs
            elif refused := self._refused():
                refused(outcome)
        self._leader.effects.flush()
