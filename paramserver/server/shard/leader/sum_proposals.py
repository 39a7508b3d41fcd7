"""Proposes one model's complete sums to the log, once the ranks have released them.

Each sum is logged once, except during a "hold", which blocks updates until a change of the learning rate arrives. The
state machine rejects a sum during a hold, so the leader logs that sum again afterwards.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from weakref import WeakMethod

from paramserver.consensus.runtime.interface import Outcome, Refused
from paramserver.server.shard.leader.block_sum import CompleteRun
from paramserver.server.shard.leader.proposer import AggregatorHost
from paramserver.server.shard.leader.releases import Releases
from paramserver.server.shard.leader.staging import ReleasedSums
from paramserver.server.shard.leader.summed import SumCommand, Summed
from paramserver.server.shard.machine.info import ShardInfo


class SumProposals:
    """The runs that wait for the log. `refused` is called if the log rejects one for a reason other than being busy."""

    def __init__(self, info: ShardInfo, leader: AggregatorHost, refused: Callable[[Refused], None]) -> None:
        self._info = info
        self._leader = leader
        self._refused = WeakMethod(refused)  # A reference cycle would keep a deleted model in memory.
        self._held: list[CompleteRun] = []
        self._retry: list[tuple[CompleteRun, SumCommand]] = []
        self._blocked_by_rate_change: dict[CompleteRun, None] = {}
        """The runs whose command the state machine rejected because of a hold."""
        self.releases = Releases()
        self._released = ReleasedSums(info, leader, refused)

    def add(self, run: CompleteRun, summed: Summed) -> None:
        """Propose a run whose sums have just become complete, or hold it until the ranks release it.

        A held run is logged early if the model supports that. Replicas then store the "staged" sums, and apply them
        only after the release (S19 staged-sums).
        """
        if not run.holders or not self.releases.missing(run.step, run.holders):
            self._release(run, summed)
            return
        run.held = summed
        self.forget_closed()
        self._held.append(run)
        if summed.buffer is not None and self._info.stages(self._info.block_at(run.indexes.start)):
            self._leader.count("sums_staged", len(run.indexes))
            run.staged, run.commands = True, summed.commands(staged=True)
            self._leader.effects.post(self._propose, run, run.commands[0])

    def propose_released(self) -> None:
        """Propose the held runs that all their ranks have released now."""
        for run in self._held:
            if run.open_blocks and run.held is not None and not self.releases.missing(run.step, run.holders):
                summed, run.held = run.held, None
                self._release(run, summed)
        self.forget_closed()

    def forget_closed(self) -> None:
        """Free the held runs that were released, applied or dropped."""
        self._held = [run for run in self._held if run.open_blocks and run.held is not None]

    def _release(self, run: CompleteRun, summed: Summed) -> None:
        if run.clips:
            run.norm = self.releases.norm(run.step) if run.holders else summed.blocks[0].norm
        if not run.staged:
            run.commands = summed.commands(run.norm)
        self._propose_update(run)

    def _propose_update(self, run: CompleteRun) -> None:
        if run.staged:
            self._released.add(run)
            return
        for command in run.commands:
            self._leader.effects.post(self._propose, run, command)

    def _propose(self, run: CompleteRun, command: SumCommand) -> None:
        run.logged = True  # If the log rejects the proposal, this is reset before `propose` returns.
        self._leader.propose(command.payload, command.crc, partial(self._handle_proposal, run, command))

    def _handle_proposal(self, run: CompleteRun, command: SumCommand, outcome: Outcome) -> None:
        """Handle a proposal that the log rejected. `GradientAggregator.applied` handles committed proposals.

        The outcome of a proposal can also be unknown. The command may then still commit, so the sums stay marked as
        proposed until the term ends. Proposing it again would not help, because the state machine would treat the
        second command as a duplicate (bug: retry_applies_twice).
        """
        if run.open_blocks and isinstance(outcome, Refused):
            run.logged = False
            if outcome.busy:
                self._retry.append((run, command))
            elif refused := self._refused():
                refused(outcome)
            self._leader.effects.flush()

    def propose_again(self) -> None:
        waiting, self._retry = self._retry, []
        for run, command in waiting:
            if run.open_blocks:
                self._leader.effects.post(self._propose, run, command)
        self._released.propose_again()

    def await_rate_change(self, run: CompleteRun) -> None:
        self._blocked_by_rate_change[run] = None

    def propose_blocked(self) -> None:
        blocked, self._blocked_by_rate_change = self._blocked_by_rate_change, {}
        for run in blocked:
            if run.open_blocks:
                self._propose_update(run)

    def drained(self) -> bool:
        return not self._retry and not self._released

    def clear(self) -> None:
        self._held.clear()
        self._retry.clear()
        self._blocked_by_rate_change.clear()
        self._released.clear()
