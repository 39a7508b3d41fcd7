"""A new leader does not count inherited entries toward the limit on uncommitted bytes."""

import pytest

from paramserver.consensus.core.replica.log import Log

NAME = "uncommitted_forgotten_at_election"
HAZARD = "27: the uncommitted log grows without bound across term changes"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_memory_limits.py::test_uncommitted_entries_of_earlier_leaders_count",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Log, "bytes_above", lambda self, index: 0)
