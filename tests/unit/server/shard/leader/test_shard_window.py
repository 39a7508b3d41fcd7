"""The window that limits the bytes in open sums across all groups of a node.

It never makes one model wait indefinitely for another model's ranks (S5 one-block-order).
"""

from __future__ import annotations

import random

import pytest

from paramserver.server.shard.leader.window import SumWindow
from paramserver.server.shard.options import LeaderOptions
from tests.unit.server.shard.kit import (
    ELEMENTS,
    Log,
    Node,
    Rank,
    expected_weights,
    model_spec,
    opening_commands,
    same_bits,
)

BLOCK = 4 * ELEMENTS


def leading(sum_window: SumWindow, *, ranks: int = 2, blocks: int = 6) -> tuple[Node, list[Rank]]:
    """Return a new group's leader, which uses `sum_window`, and the ranks of its model."""
    spec = model_spec(ranks=ranks, blocks=blocks)
    log = Log()
    log.add(*opening_commands(spec))
    node = Node(log, options=LeaderOptions(window_blocks=blocks))
    node.leader.sum_window = sum_window
    node.lead()
    return node, [Rank(node, spec, rank) for rank in range(ranks)]


def test_fast_rank_is_limited_by_the_node_window() -> None:
    """A fast rank fills a two-block window and waits. The slow rank may exceed the window by one block, so the step
    completes.
    """
    sum_window = SumWindow(2 * BLOCK)
    node, (fast, slow) = leading(sum_window)
    fast.push(0, *range(6))
    assert sum_window.bytes == 2 * BLOCK
    assert fast.held
    assert len(fast.queue) == 3, "two blocks are accepted, and the third waits in its stream"
    slow.push(0, *range(6))
    node.settle()
    assert node.versions() == [1] * 6
    assert sum_window.bytes == 0
    assert sum_window.bytes_most == 3 * BLOCK, "the lowest block is always accepted"


def test_waiting_group_resumes_when_another_frees_window_space() -> None:
    """One group fills the shared window. The other group's second block waits until the first group's sums complete."""
    sum_window = SumWindow(2 * BLOCK)
    first, (fast, slow) = leading(sum_window)
    other, (left, right) = leading(sum_window)
    fast.push(0, 0, 1)
    left.push(0, 0, 1)
    assert sum_window.bytes == 3 * BLOCK, "two blocks of the first group and one of the second"
    assert left.held
    slow.push(0, 0, 1)
    assert not left.held, "the freed space must wake the other group"
    right.push(0, 0, 1)
    for node in (first, other):
        node.settle()
        assert node.versions()[:2] == [1, 1]
    assert sum_window.bytes == 0


@pytest.mark.parametrize("ending", ["deposed", "view", "closed", "rejected"])
def test_window_space_is_freed_when_open_sums_are_dropped(ending: str) -> None:
    """Losing leadership or restoring a snapshot frees all space. A rejected push or a single closed stream does not
    change the usage.
    """
    sum_window = SumWindow(8 * BLOCK)
    node, (rank, other) = leading(sum_window)
    rank.push(0, 0, 1, 2)
    assert sum_window.bytes == 3 * BLOCK
    if ending == "deposed":
        node.leader.deposed(2)
    elif ending == "rejected":
        other.push(0, 0, crc=1)
        assert sum_window.bytes == 3 * BLOCK, "a rejected push uses no space"
        node.leader.deposed(2)
    elif ending == "view":
        node.leader.restored(node.applied)
    else:
        rank.stream.close()
        assert sum_window.bytes == 3 * BLOCK, "accepted contributions are kept"
        node.leader.deposed(2)
    assert sum_window.bytes == 0


def test_open_sums_are_freed_when_all_workers_disconnect() -> None:
    """When a model's last stream closes, its incomplete sums are dropped and another group proceeds. Otherwise,
    abandoned jobs would slow down all others.
    """
    sum_window = SumWindow(4 * BLOCK)
    node, ranks = leading(sum_window, ranks=3)
    other, (left, right) = leading(sum_window)
    for rank in ranks[:2]:
        rank.push(0, 0, 1)
    left.push(0, 0, 1, 2)
    assert left.held, "only the lowest block may exceed the window"
    assert sum_window.bytes == 5 * BLOCK
    ranks[0].stream.close()
    ranks[2].stream.close()
    assert sum_window.bytes == 5 * BLOCK, "one rank is still connected"
    ranks[1].stream.close()
    assert not left.held
    assert sum_window.bytes == 3 * BLOCK
    right.push(0, 0, 1, 2)
    for rank in (Rank(node, ranks[0].spec, number) for number in range(3)):
        rank.push(0, *range(6))
    for leader in (node, other):
        leader.settle()
    assert node.versions() == [1] * 6
    for block in range(6):
        assert same_bits(node.weights(block), expected_weights(ranks[0].spec, block, 1))
    assert sum_window.bytes == 0


def test_abandoned_sum_is_freed_when_a_contribution_proves_invalid() -> None:
    """Both ranks push and disconnect before the checksums are verified. One checksum is wrong, so the sum is
    dropped.
    """
    sum_window = SumWindow(100 * BLOCK)
    node, (rank, other) = leading(sum_window)
    node.thread.at_once = False
    rank.push(0, 0)
    other.push(0, 0, crc=1)
    for sender in (rank, other):
        sender.stream.close()
    assert sum_window.bytes == 2 * BLOCK, "the sum still appears complete"
    node.thread.run_all()
    assert sum_window.bytes == 0


def test_complete_sum_is_proposed_after_all_workers_disconnect() -> None:
    """Both ranks push two blocks and disconnect while summing is still queued. Both blocks are applied."""
    node, ranks = leading(SumWindow(100 * BLOCK))
    node.thread.at_once = False
    for rank in ranks:
        rank.push(0, 0)
        node.thread.run_one()
        rank.push(0, 1)
    for rank in ranks:
        rank.stream.close()
    node.thread.run_all()
    node.settle()
    assert node.versions()[:2] == [1, 1]


@pytest.mark.parametrize("seed", range(20))
def test_all_groups_finish_for_any_window_size(seed: int) -> None:
    """Three groups share a window of 1 byte to 100 blocks, and their ranks push in random order. All get the
    reference weights, with at most one extra block in memory per rank.
    """
    rng = random.Random(seed)
    sum_window = SumWindow(rng.choice((1, BLOCK, 2 * BLOCK, 5 * BLOCK, 100 * BLOCK)))
    groups = [leading(sum_window, ranks=rng.choice((1, 2, 3)), blocks=4) for _ in range(3)]
    peak = 0
    for step in range(2):
        turns = [(rank, block) for _, ranks in groups for rank in ranks for block in range(4)]
        order = sorted(range(len(turns)), key=lambda _: rng.random())
        queues = {id(rank): [block for sender, block in turns if sender is rank] for rank, _ in turns}
        for place in order:
            rank, _ = turns[place]
            rank.push(step, queues[id(rank)].pop(0))
            peak = max(peak, sum_window.bytes)
        for node, _ in groups:
            node.settle()
        for node, _ in groups:  # Space freed by one group may have unblocked another.
            node.settle()
    extra_bytes_max = sum(len(ranks) for _, ranks in groups) * BLOCK
    assert peak <= sum_window.bytes_max + extra_bytes_max
    for node, ranks in groups:
        assert node.versions() == [2] * 4
        for block in range(4):
            assert same_bits(node.weights(block), expected_weights(ranks[0].spec, block, 2))
