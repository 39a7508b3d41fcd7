"""The real clock, from which a replica computes the age of its state. The simulator has its own."""

import time

from paramserver.consensus.runtime.threads.ticker import MonotonicClock


def test_the_clock_reads_the_monotonic_time_in_milliseconds():
    """That time continues while the process is frozen, and a change of the wall clock does not move it."""
    before_ms = time.monotonic_ns() // 1_000_000
    now_ms = MonotonicClock().now_ms()
    assert before_ms <= now_ms <= time.monotonic_ns() // 1_000_000
