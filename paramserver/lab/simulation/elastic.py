"""What a training run must come to whose workers come and go: each block's step is the mean over those whose
contributions its command names (E1 elastic-ranks).

Owns who contributed to each step of each block, as the first replica applied it; any other one that applies something
else is a violation. Must not know: who is there, why somebody is not.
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
from paramserver.server.shard.machine import ShardMachine
from paramserver.server.shard.results import Result, Updated, each
from paramserver.wire.block_runs import blocks_in
from paramserver.wire.frames import PushKind
from paramserver.wire.protos import RankView


class WholeSteps(Training):
    """A worker's client pushes a step or skips it; it leaves no single block out."""

    def kind(self, rank: int, step: int, block: int) -> PushKind:
        return PushKind.SKIP if super().kind(rank, step, block) is PushKind.SKIP else PushKind.GRADIENT


class ElasticSteps(WholeSteps):
    """Its steps can be computed once they were applied somewhere."""

    def __init__(self, seed: int, spec: ModelSpec, codecs: Codecs | None = None) -> None:
        super().__init__(seed, spec, codecs)
        self._members: dict[tuple[int, int], tuple[tuple[int, int], ...]] = {}
        self._views: dict[int, RankView] = {}
        """By number, as group 0 has decided them."""

    def decided(self, view: RankView, rounds: Sequence[RoundRecord]) -> bool:
        """Whether the roster of a round has ended before the round, and that was not seen before. `rounds`: as group 0
        lists them."""
        before, new = self._views.get(view.number - 1), view.number not in self._views
        self._views[view.number] = view
        if new and len(rounds) > 1:
            self._check_listed(*rounds[-2:])
        again = before is not None and bool(before.weights) and before.first_step == view.first_step
        return new and again

    def _check_listed(self, one: RoundRecord, later: RoundRecord) -> None:
        """The list says of each block whose contributions it had (E7 listed-rounds)."""
        again = later.round == one.round
        had = (blocks_in(later.before) if again else set(range(self.layout.blocks))) - blocks_in(one.before)
        listed = tuple((member.weight - 1, member.weight) for member in one.members)
        for block in had:
            if (known := self._members.get((one.round, block))) != listed:
                raise Violated(f"round {one.round}, block {block}: {listed} are listed, {known} contributed")

    def counted(self, result: Updated) -> None:
        """A replica has applied this."""
        what = f"block {result.block}, step {result.step}"
        view = self._views[result.view]
        ranks = tuple(rank for rank, epoch in enumerate(view.lease_epochs) if epoch)
        if result.contributors != sum(1 << rank for rank in ranks):
            raise Violated(f"{what}: {result.contributors:b} contributed, view {result.view} has ranks {ranks}")
        if view.weights and view.first_step != result.step:
            raise Violated(f"{what}: the roster is of round {view.first_step}")
        if len(ranks) < self.spec.min_workers:
            raise Violated(f"{what}: only ranks {ranks} contributed")
        # In rounds a member has any free place; its weight says which worker it is.
        members = tuple((view.weights[rank] - 1, view.weights[rank]) if view.weights else (rank, 1) for rank in ranks)
        known = self._members.setdefault((result.step, result.block), members)
        if known != members:
            raise Violated(f"{what}: {known} contributed on one replica, {members} on another")

    def members(self, step: int, block: int) -> tuple[tuple[int, int], ...]:
        return self._members[step, block]

    def known(self, version: int) -> bool:
        return all((version - 1, block) in self._members for block in range(self.layout.blocks)) or not version


def draw_members(source: random.Random, spec: ModelSpec, mode: Mode) -> tuple[ModelSpec, int]:
    """The same model for workers that come and go, and how many there are."""
    workers, least = source.choice((2, 3, 3, 4)), source.choice((1, 1, 2))
    if mode is Mode.ELASTIC:
        return replace(spec, mode=mode, ranks=workers, min_workers=least), workers
    # Who comes back takes another place until the lease of its earlier life has ended.
    return replace(spec, mode=mode, ranks=16, min_workers=least, grace_ms=source.choice((0, 100, 600))), workers


def draw_absences(source: random.Random, ranks: int, duration_ms: int) -> list[tuple[int, int, int]]:
    """(at_ms, rank, away_ms) of workers that are killed; many are away for longer than their lease."""
    absences, at_ms = [], source.randrange(100, 1000)
    while at_ms < duration_ms:
        absences.append((at_ms, source.randrange(ranks), source.choice((50, 400, 1500, 3000))))
        at_ms += source.randrange(20, 1600)
    return absences


def watch(machine: ShardMachine, told: Callable[[Updated], None]) -> None:
    """Tell of every update that this replica applies."""
    apply = machine.apply

    def observed(entry: Entry) -> Result:
        result = apply(entry)
        for one in each(result):
            if isinstance(one, Updated):
                told(one)
        return result

    machine.apply = observed  # type: ignore[method-assign]
