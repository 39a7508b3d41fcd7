"""A follower buffers incoming entries without a limit."""

import pytest

from paramserver.consensus.core.replica.follower import Follower

NAME = "follower_memory_unbounded"
HAZARD = "27: the memory of a follower whose disk is stuck grows without bound"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_memory_limits.py::test_follower_with_stalled_disk_drops_entries_above_limit",
    "tests/unit/consensus/core/test_core_memory_limits.py::test_follower_catches_up_after_disk_stall",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Follower, "_full", lambda self, request: False)
