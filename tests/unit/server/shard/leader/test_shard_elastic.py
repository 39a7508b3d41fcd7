"""In elastic training, exactly the ranks in the current view contribute to a step (E1 elastic-ranks)."""

from __future__ import annotations

import numpy as np

from paramserver.model.spec import Mode
from paramserver.server.shard.machine.commands import SetView
from paramserver.server.shard.machine.results import Rejected, RejectReason, StatusResult, Updated
from paramserver.wire.protos import RankView
from tests.unit.server.shard.kit import (
    MODEL,
    Node,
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

SPEC = model_spec(ranks=3, blocks=1, mode=Mode.ELASTIC, min_workers=2)


def view(number: int, *epochs: int) -> SetView:
    return SetView(model=MODEL, generation=1, view=RankView(number, 0, epochs))


def test_update_is_averaged_over_the_ranks_in_the_view() -> None:
    """The view has ranks 0 and 2. An update from all three ranks is rejected, and one from those two is divided by
    2.
    """
    machine = machine_with(opening_commands(SPEC))
    assert isinstance(machine.apply(as_entry(view(2, 1, 0, 2))), StatusResult)
    values = gradient(SPEC, step=0, rank=0, block=0)
    all_three = machine.apply(as_entry(update_command(SPEC, 0, 0, view=2, values=values)))
    assert isinstance(all_three, Rejected)
    assert all_three.reason is RejectReason.CONTRIBUTORS
    done = machine.apply(as_entry(update_command(SPEC, 0, 0, view=2, contributors=0b101, count=2, values=values)))
    assert isinstance(done, Updated)
    assert done.contributors == 0b101
    rate = np.float32(SPEC.optimizer.learning_rate)
    assert np.array_equal(done.weights, initial_values(SPEC, 0) - rate * (values / np.float32(2)))


def test_update_from_fewer_than_min_workers_is_rejected() -> None:
    machine = machine_with(opening_commands(SPEC))
    machine.apply(as_entry(view(2, 1, 0, 0)))
    alone = machine.apply(as_entry(update_command(SPEC, 0, 0, view=2, contributors=0b1, count=1)))
    assert isinstance(alone, Rejected)
    assert alone.reason is RejectReason.CONTRIBUTORS


def in_view(epochs: tuple[int, ...], *ranks: int) -> tuple[Node, list[Rank]]:
    """A leading node with that view, and open streams of these ranks."""
    node, spec = started(ranks=3, blocks=1, mode=Mode.ELASTIC, min_workers=2)
    node.log.add(view(2, *epochs))
    node.apply()
    return node, [Rank(node, spec, rank, view=2) for rank in ranks]


def test_a_step_waits_for_the_ranks_of_the_view_and_no_others() -> None:
    """The view contains ranks 0 and 2 but not rank 1. The block advances once both members have pushed."""
    node, (first, last) = in_view((1, 0, 1), 0, 2)
    first.push(0, 0)
    node.settle()
    assert node.versions() == [0]
    last.push(0, 0)
    node.settle()
    assert node.versions() == [1]


def test_with_too_few_workers_a_step_waits_for_more() -> None:
    node, (alone,) = in_view((0, 0, 1), 2)
    alone.push(0, 0)
    node.settle()
    assert alone.held
    assert node.versions() == [0]
