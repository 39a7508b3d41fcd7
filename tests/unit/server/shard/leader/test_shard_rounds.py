"""A data group averages each round over the members of that round's roster (E2 roster-first, E5 round-weights)."""

from __future__ import annotations

import numpy as np

from paramserver.model.spec import Mode
from paramserver.server.shard.machine.commands import SetView
from paramserver.server.shard.machine.results import Rejected, RejectReason, Updated
from paramserver.wire.protos import RankView
from tests.unit.server.shard.kit import (
    MODEL,
    Rank,
    as_entry,
    gradient,
    initial_values,
    machine_with,
    model_spec,
    opening_commands,
    started,
    update_command,
)

SPEC = model_spec(ranks=3, blocks=1, mode=Mode.ROUNDS, grace_ms=100)


def roster(number: int, round_: int, *weights: int) -> SetView:
    epochs = tuple(1 if weight else 0 for weight in weights)
    return SetView(model=MODEL, generation=1, view=RankView(number, round_, epochs, weights))


def test_round_applies_the_weighted_mean() -> None:
    """Two members with weights 50 and 20 push. The update uses their weighted sum divided by 70."""
    node, spec = started(ranks=3, blocks=1, mode=Mode.ROUNDS, grace_ms=100)
    node.log.add(roster(2, 0, 50, 0, 20))
    node.apply()
    for rank in (2, 0):
        Rank(node, spec, rank, view=2).push(0, 0)
    node.settle()
    assert node.versions() == [1]
    first, last = (gradient(spec, step=0, rank=rank, block=0) for rank in (0, 2))
    mean = (first * np.float32(50) + last * np.float32(20)) / np.float32(70)
    assert np.array_equal(node.weights(0), initial_values(spec, 0) - np.float32(0.5) * mean)


def test_roster_is_valid_for_one_round_only() -> None:
    """An update is rejected without a roster and accepted with one. The next round cannot reuse that roster."""
    machine = machine_with(opening_commands(SPEC))
    before_roster = machine.apply(as_entry(update_command(SPEC, 0, 0, contributors=0b111, count=3)))
    assert isinstance(before_roster, Rejected)
    machine.apply(as_entry(roster(2, 0, 4, 0, 1)))
    roster_fields = {"view": 2, "contributors": 0b101, "count": 5}
    assert isinstance(machine.apply(as_entry(update_command(SPEC, 0, 0, **roster_fields))), Updated)
    next_one = machine.apply(as_entry(update_command(SPEC, 0, 1, **roster_fields)))
    assert isinstance(next_one, Rejected)
    assert next_one.reason is RejectReason.VIEW
