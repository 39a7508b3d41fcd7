"""Proposes one model's complete sums to the log, once the ranks have released them.

Each sum is logged once, except during a "hold", which blocks updates until a change of the learning rate arrives. The
state machine rejects a sum during a hold, so the leader logs that sum again afterwards.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from weakref import WeakMethod

from paramserver.consensus.runtime.interface import Outcome, Refused
from paramserver.numerics.norms import NO_NORM
from paramserver.server.shard.leader.block_sum import BlockSum
from paramserver.server.shard.leader.open_sum import SumCommand
from paramserver.server.shard.leader.proposer import AggregatorHost
from paramserver.server.shard.leader.releases import Releases
from paramserver.server.shard.leader.staging import ReleasedSums
from paramserver.server.shard.machine.commands import CreateShard
from paramserver.server.shard.machine.info import ShardInfo


class SumProposals:
    """The sums that wait for the log. `refused` is called if the log rejects one for a reason other than being busy."""

    def __init__(self, create: CreateShard, leader: AggregatorHost, refused: Callable[[Refused], None]) -> None:
        self._leader = leader
        self._refused = WeakMethod(refused)  # A reference cycle would keep a deleted model in memory.
        self._retry: list[tuple[BlockSum, SumCommand]] = []
        self._blocked_by_rate_change: list[BlockSum] = []
        """The sums whose command the state machine rejected because of a hold."""
        self.releases = Releases()
        self._released = ReleasedSums(create, leader, refused)

    def propose_if_released(self, block_sum: BlockSum) -> None:
        if block_sum.summed is None or self.releases.missing(block_sum.step, block_sum.holders):
            return
        summed, block_sum.summed = block_sum.summed, None
        block_sum.norm = self.releases.norm(block_sum.step) if block_sum.clips and block_sum.holders else NO_NORM
        if block_sum.clips and not block_sum.holders:
            block_sum.norm = summed.norm
        if not block_sum.staged:
            block_sum.complete = summed.complete(block_sum.norm)
        self._propose_update(block_sum)

    def stage_if_held(self, block_sum: BlockSum, info: ShardInfo) -> None:
        """Log a complete sum early, if the model supports that (S19 staged-sums).

        Replicas store this "staged" sum, and apply it only after the ranks have released the step.
        """
        if block_sum.summed is not None and block_sum.summed.values is not None and info.stages(block_sum.block):
            self._leader.count("sums_staged")
            block_sum.staged, block_sum.complete = True, block_sum.summed.staged()
            self._propose(block_sum, block_sum.complete)

    def _propose_update(self, block_sum: BlockSum) -> None:
        if block_sum.staged:
            self._released.add(block_sum)
        elif block_sum.complete is not None:
            self._propose(block_sum, block_sum.complete)

    def _propose(self, block_sum: BlockSum, complete: SumCommand) -> None:
        if complete.more:
            for piece in (replace(complete, more=()), *complete.more):
                self._propose(block_sum, piece)
            return

        def done(outcome: Outcome) -> None:
            self._handle_proposal(block_sum, complete, outcome)

        def propose() -> None:
            block_sum.logged = True  # If the log rejects the proposal, `done` resets this before `propose` returns.
            self._leader.propose(complete.payload, complete.crc, done)

        self._leader.effects.post(propose)

    def _handle_proposal(self, block_sum: BlockSum, complete: SumCommand, outcome: Outcome) -> None:
        """Handle a proposal that the log rejected. `GradientAggregator.applied` handles committed proposals.

        The outcome of a proposal can also be unknown. The command may then still commit, so the sum stays marked as
        proposed until the term ends. Proposing it again would not help, because the state machine would treat the
        second command as a duplicate (bug: retry_applies_twice).
        """
        if block_sum.alive and isinstance(outcome, Refused):
            block_sum.logged = False
            if outcome.busy:
                self._retry.append((block_sum, complete))
            elif refused := self._refused():
                refused(outcome)
        self._leader.effects.flush()

    def propose_again(self) -> None:
        waiting, self._retry = self._retry, []
        for block_sum, complete in waiting:
            if block_sum.alive:
                self._propose(block_sum, complete)
        self._released.propose_again()

    def await_rate_change(self, block_sum: BlockSum) -> None:
        if block_sum not in self._blocked_by_rate_change:
            self._blocked_by_rate_change.append(block_sum)

    def propose_blocked(self) -> None:
        blocked, self._blocked_by_rate_change = self._blocked_by_rate_change, []
        for block_sum in blocked:
            if block_sum.alive:
                self._propose_update(block_sum)

    def drained(self) -> bool:
        return not self._retry and not self._released

    def clear(self) -> None:
        self._retry.clear()
        self._blocked_by_rate_change.clear()
        self._released.clear()
