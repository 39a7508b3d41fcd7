"""A follower keeps every unapplied entry in memory."""

import pytest

from paramserver.consensus.core.replica.core import ReplicaCore

NAME = "catch_up_fills_memory"
HAZARD = "57: a restart needs far more memory than training"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_runtime_memory.py::test_entries_wait_on_disk_while_all_groups_together_have_too_much_to_apply",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReplicaCore, "unload_flushed", lambda self: None)
