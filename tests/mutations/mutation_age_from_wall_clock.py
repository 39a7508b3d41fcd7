"""The real clock reads the wall clock, which can be set back."""

import time

import pytest

from paramserver.consensus.runtime.threads.ticker import MonotonicClock

NAME = "age_from_wall_clock"
HAZARD = "15: a replica takes its old state for a recent one (R3)"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_thread_clock.py::test_the_clock_reads_the_monotonic_time_in_milliseconds",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MonotonicClock, "now_ms", lambda self: time.time_ns() // 1_000_000)
