"""Tests how the counting workload derives the numbers of lost and duplicated updates from the weights."""

from __future__ import annotations

import numpy as np

from paramserver.lab.chaos import counting
from paramserver.lab.chaos.counting import BLOCK_ELEMENTS, BLOCKS, PART, RANKS, Count


def blocks_after(steps: int) -> list[np.ndarray]:
    """Return the blocks after applying every rank's gradients for `steps` steps."""
    weights = np.zeros(BLOCKS * BLOCK_ELEMENTS, np.float32)
    gradient = np.empty_like(weights)
    for step in range(steps):
        for rank in range(RANKS):
            counting.gradient(rank, step, gradient)
            weights -= gradient
    return list(weights.reshape(BLOCKS, BLOCK_ELEMENTS))


def count_errors(blocks: list[np.ndarray], least: int, most: int) -> Count:
    """Count missing and extra updates, given that each rank made between `least` and `most` steps."""
    return counting.check_all(blocks, [least] * RANKS, [most] * RANKS)


def test_correct_weights_have_no_missing_or_extra_updates() -> None:
    for steps in (0, 1, PART, PART + 3, 2 * PART + 1):
        assert count_errors(blocks_after(steps), steps, steps) == Count(0, 0)


def test_lost_and_duplicated_updates_do_not_cancel_out() -> None:
    """One update is removed and three are added. The check reports one missing and three extra."""
    blocks = blocks_after(100)
    blocks[2][counting.position(1, 40)] -= 1.0
    assert count_errors(blocks, 100, 100) == Count(1, 0)
    blocks[2][counting.position(1, 41)] += 1.0
    blocks[5][counting.position(0, 7)] += 2.0
    assert count_errors(blocks, 100, 100) == Count(1, 3)


def test_unacknowledged_update_may_be_present_or_absent() -> None:
    """With 99 steps acknowledged and 101 pushed, 100 applied steps are valid, but 98 and 102 are not."""
    assert count_errors(blocks_after(100), 99, 101) == Count(0, 0)
    assert count_errors(blocks_after(98), 99, 101) == Count(BLOCKS * RANKS, 0)
    assert count_errors(blocks_after(102), 99, 101) == Count(0, BLOCKS * RANKS)


def test_fractional_negative_or_non_finite_count_is_an_error() -> None:
    for value in (0.5, float("nan"), float("inf"), -3.0):
        blocks = blocks_after(10)
        blocks[0][PART - 1] = value
        count = count_errors(blocks, 10, 10)
        assert count.missing + count.extra > 0, value


def test_step_limits_use_highest_acknowledgement_and_lowest_push() -> None:
    """A step must be applied if any rank got its acknowledgement. It can be applied only if all ranks pushed it."""
    assert counting.bounds([5, 6], [7, 6]) == ([6, 6], [6, 6])
    assert counting.bounds([5, 5], [7, 6]) == ([5, 5], [6, 6])
    assert counting.bounds([0, 0], [0, 1]) == ([0, 0], [0, 0])
