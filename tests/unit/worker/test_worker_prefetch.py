"""Tests the ordering, look-ahead limit and shutdown of batch prefetching."""

from __future__ import annotations

import threading
import time

import pytest

from paramserver.worker.bundled.data.prefetch import Prefetch


def prefetch_threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name == "prefetch"]


def test_values_arrive_in_order_with_slow_producer_or_consumer() -> None:
    """Steps 3 to 19 are produced and consumed at varying speeds. Each gets its own value, and step 20 is rejected."""

    def slow(step: int) -> int:
        # These sleeps simulate work, so that the producer and the consumer each wait at times.
        time.sleep(0.002 * (step % 3))
        return step * step

    with Prefetch(slow, 3, 20, ahead=2) as ahead:
        for step in range(3, 20):
            time.sleep(0.002 * (step % 2))
            assert ahead.get(step) == step * step
        with pytest.raises(ValueError, match="step 20"):
            ahead.get(20)
    assert prefetch_threads() == []


def test_producer_stops_at_the_look_ahead_limit() -> None:
    """With `ahead=3`, step 4 is not produced until step 1 has been consumed."""
    full, beyond = threading.Event(), threading.Event()

    def make(step: int) -> int:
        if step >= 3:
            (full if step == 3 else beyond).set()
        return step

    with Prefetch(make, 0, 100, ahead=3) as ahead:
        assert ahead.get(0) == 0
        assert full.wait(10)
        assert not beyond.wait(0.05)
        assert ahead.get(1) == 1
        assert beyond.wait(10)
    assert prefetch_threads() == []


def test_producer_error_is_raised_at_its_own_step() -> None:
    """Step 2 fails. Steps 0 and 1 are delivered, and every request for step 2 raises the error."""

    def make(step: int) -> int:
        if step == 2:
            raise OSError("the disk is gone")
        return step

    with Prefetch(make, 0, 10) as ahead:
        assert [ahead.get(0), ahead.get(1)] == [0, 1]
        for _ in range(2):
            with pytest.raises(OSError, match="the disk is gone"):
                ahead.get(2)
    assert prefetch_threads() == []


def test_get_is_rejected_out_of_order_or_after_close() -> None:
    """When step 5 is next, requests for steps 4 and 6 raise, and step 5 is still available. After closing, a request
    for step 6 raises.
    """
    with Prefetch(lambda step: step, 5, 10) as ahead:
        for wrong in (4, 6):
            with pytest.raises(ValueError, match="the next is 5"):
                ahead.get(wrong)
        assert ahead.get(5) == 5
    ahead.close()
    with pytest.raises(ValueError, match="closed"):
        ahead.get(6)


def test_ctrl_c_stops_the_prefetch_thread() -> None:
    """KeyboardInterrupt is raised inside the `with` block. It propagates, and no prefetch thread remains."""

    def interrupted() -> None:
        with Prefetch(lambda step: step, 0, 1000) as ahead:
            ahead.get(0)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert prefetch_threads() == []


def test_empty_range_leaves_no_thread() -> None:
    with Prefetch(lambda step: step, 7, 7):
        pass
    assert prefetch_threads() == []
