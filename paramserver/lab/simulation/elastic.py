"""Computes the expected result of elastic training, in which workers join and leave.

The ranks that contribute to a block can change in every step. Each update in the Raft log lists its contributors, and
must use the mean of their gradients (E1 elastic-ranks). The reference run cannot predict these ranks, so it takes them
from the first replica that applies the step. It is a violation if another replica applies different contributors.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace

from paramserver.consensus.core.interface import Entry
from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.reference import Codecs, Training
from paramserver.model.spec import Mode, ModelSpec
from paramserver.server.catalogue.state import RoundRecord
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import Result, Updated, each
from paramserver.wire.block_runs import blocks_in
from paramserver.wire.frames import PushKind
from paramserver.wire.protos import RankView


class WholeSteps(Training):
    """A reference run in which each worker pushes or skips an entire step. No worker omits individual blocks."""

    def kind(self, rank: int, step: int, block: int) -> PushKind:
        return PushKind.SKIP if super().kind(rank, step, block) is PushKind.SKIP else PushKind.GRADIENT


class ElasticSteps(WholeSteps):
    """A reference run for elastic training. It can compute a step only after some replica has applied it, because the
    step's contributors are unknown until then.
    """

    def __init__(self, seed: int, spec: ModelSpec, codecs: Codecs | None = None) -> None:
        super().__init__(seed, spec, codecs)
        self._members: dict[tuple[int, int], tuple[tuple[int, int], ...]] = {}
        self._views: dict[int, RankView] = {}
        """The views (assignments of ranks to workers) that the metadata group has decided, by view number."""

    def decided(self, view: RankView, rounds: Sequence[RoundRecord]) -> bool:
        """Record a view, which assigns ranks to workers.

        When the model trains in rounds, a view is also the roster of a round: the list of workers that take part.
        Return True if this view was not recorded before and replaces the roster of an unfinished round. `rounds` is the
        metadata group's list of rounds.
        """
        before, new = self._views.get(view.number - 1), view.number not in self._views
        self._views[view.number] = view
        if new and len(rounds) > 1:
            self._check_listed(*rounds[-2:])
        again = before is not None and bool(before.weights) and before.first_step == view.first_step
        return new and again

    def _check_listed(self, one: RoundRecord, later: RoundRecord) -> None:
        """Check that the list of rounds names the actual contributors of each block (E7 listed-rounds)."""
        again = later.round == one.round
        had = (blocks_in(later.before) if again else set(range(self.layout.blocks))) - blocks_in(one.before)
        listed = tuple((member.weight - 1, member.weight) for member in one.members)
        for block in had:
            if (known := self._members.get((one.round, block))) != listed:
                raise Violated(f"round {one.round}, block {block}: {listed} are listed, {known} contributed")

    def counted(self, result: Updated) -> None:
        """Record and check the contributors of an update that a replica has applied."""
        what = f"block {result.block}, step {result.step}"
        view = self._views[result.view]
        ranks = tuple(rank for rank, epoch in enumerate(view.lease_epochs) if epoch)
        if result.contributors != sum(1 << rank for rank in ranks):
            raise Violated(f"{what}: {result.contributors:b} contributed, view {result.view} has ranks {ranks}")
        if view.weights and view.first_step != result.step:
            raise Violated(f"{what}: the roster belongs to round {view.first_step}")
        if len(ranks) < self.spec.min_workers:
            raise Violated(f"{what}: only ranks {ranks} contributed")
        # In rounds mode a worker gets any free rank, so the rank does not identify the worker. Instead, simulated
        # worker n contributes with the weight n + 1.
        members = tuple((view.weights[rank] - 1, view.weights[rank]) if view.weights else (rank, 1) for rank in ranks)
        known = self._members.setdefault((result.step, result.block), members)
        if known != members:
            raise Violated(f"{what}: {known} contributed on one replica, {members} on another")

    def members(self, step: int, block: int) -> tuple[tuple[int, int], ...]:
        return self._members[step, block]

    def known(self, version: int) -> bool:
        return all((version - 1, block) in self._members for block in range(self.layout.blocks)) or not version


def draw_members(source: random.Random, spec: ModelSpec, mode: Mode) -> tuple[ModelSpec, int]:
    """Return an elastic variant of the model spec, and the number of workers."""
    workers, least = source.choice((2, 3, 3, 4)), source.choice((1, 1, 2))
    if mode is Mode.ELASTIC:
        return replace(spec, mode=mode, ranks=workers, min_workers=least), workers
    # Leave spare ranks, because a restarted worker takes a new rank while its old lease is still valid.
    return replace(spec, mode=mode, ranks=16, min_workers=least, grace_ms=source.choice((0, 100, 600))), workers


def draw_absences(source: random.Random, ranks: int, duration_ms: int) -> list[tuple[int, int, int]]:
    """Return (at_ms, rank, away_ms) for each worker kill. Many absences last longer than the lease."""
    absences, at_ms = [], source.randrange(100, 1000)
    while at_ms < duration_ms:
        absences.append((at_ms, source.randrange(ranks), source.choice((50, 400, 1500, 3000))))
        at_ms += source.randrange(20, 1600)
    return absences


def watch(machine: ShardMachine, told: Callable[[Updated], None]) -> None:
    """Call `told` for every update that this replica applies."""
    apply = machine.apply

    def observed(entry: Entry) -> Result:
        result = apply(entry)
        for one in each(result):
            if isinstance(one, Updated):
                told(one)
        return result

    machine.apply = observed  # type: ignore[method-assign]
