"""A sum depends only on each rank's values, not on their arrival order (S4 fixed-sum-tree)."""

from __future__ import annotations

import itertools

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.numerics.sum_tree import TreeSum, tree, tree_sum
from tests.unit.seeded import SEEDED


def values(rank: int, size: int = 6) -> np.ndarray:
    random = np.random.default_rng(rank)
    return (random.standard_normal(size) * 10.0 ** random.integers(-6, 6, size)).astype(np.float32)


def test_the_shape_of_the_tree_is_fixed() -> None:
    """The order of additions for 1 to 7 ranks must never change, because recorded gradients depend on it."""

    def text(ranks: int) -> str:
        nodes = tree(ranks)

        def show(node: int) -> str:
            left, right = nodes[node].left, nodes[node].right
            return str(node) if left < 0 else f"({show(left)}+{show(right)})"

        return show(len(nodes) - 1)

    assert [text(ranks) for ranks in range(1, 8)] == [
        "0",
        "(0+1)",
        "((0+1)+2)",
        "((0+1)+(2+3))",
        "(((0+1)+(2+3))+4)",
        "(((0+1)+(2+3))+(4+5))",
        "(((0+1)+(2+3))+((4+5)+6))",
    ]


@pytest.mark.parametrize("ranks", range(1, 6))
def test_sum_is_bit_identical_for_every_arrival_order(ranks: int) -> None:
    """The ranks contribute in every possible order. The sum completes with the last contribution and always equals
    `tree_sum`.
    """
    contributions = [values(rank) for rank in range(ranks)]
    expected = tree_sum(contributions).tobytes()
    for order in itertools.permutations(range(ranks)):
        total, out = TreeSum(ranks), np.empty(6, np.float32)
        done = [total.add(rank, contributions[rank], out if rank == order[-1] else None) for rank in order]
        assert done == [False] * (ranks - 1) + [True]
        assert total.finish(out).tobytes() == expected


@settings(SEEDED)
@given(st.integers(1, 64), st.randoms(use_true_random=False), st.sets(st.integers(0, 63)))
def test_sum_with_empty_contributions_is_independent_of_order(ranks: int, random: object, empty: set[int]) -> None:
    """Up to 64 ranks, some without a gradient, contribute in two random orders. The sums are bit-identical."""
    contributions = [None if rank in empty else values(rank) for rank in range(ranks)]
    results = []
    for _ in range(2):
        order = list(range(ranks))
        random.shuffle(order)  # type: ignore[attr-defined]
        total = TreeSum(ranks)
        for rank in order:
            total.add(rank, contributions[rank])
        assert total.complete
        assert total.empty == (not set(range(ranks)) - empty)
        results.append(total.finish(np.empty(6, np.float32)).tobytes())
    assert results[0] == results[1]


def test_sample_values_are_sensitive_to_summation_order() -> None:
    """A left-to-right sum differs from the tree sum. Otherwise, the tests above would prove nothing."""
    contributions = [values(rank) for rank in range(4)]
    left_to_right = ((contributions[0] + contributions[1]) + contributions[2]) + contributions[3]
    assert tree_sum(contributions).tobytes() != left_to_right.tobytes()


def test_the_last_addition_goes_straight_to_the_output() -> None:
    total, out = TreeSum(2), np.empty(6, np.float32)
    total.add(1, values(1))
    total.add(0, values(0), out)
    expected = values(0) + values(1)
    assert out.tobytes() == expected.tobytes()


def test_contributions_are_never_written() -> None:
    """The contributions are read-only, so a write would raise."""
    contributions = [values(rank) for rank in range(7)]
    for contribution in contributions:
        contribution.flags.writeable = False
    tree_sum(contributions)


def test_duplicate_or_out_of_range_rank_is_rejected() -> None:
    """A sum over three ranks raises ValueError for ranks 3 and -1, and for a second contribution from rank 0 or 1."""
    total = TreeSum(3)
    total.add(0, values(0))
    for rank in (0, 3, -1):
        with pytest.raises(ValueError, match="rank"):
            total.add(rank, values(0))
    total.add(1, values(1))
    with pytest.raises(ValueError, match="rank"):
        total.add(1, values(1))


def test_empty_contribution_preserves_negative_zero() -> None:
    total = TreeSum(2)
    total.add(0, np.array([-0.0], np.float32))
    total.add(1, None)
    assert np.signbit(total.finish(np.empty(1, np.float32)))[0]
