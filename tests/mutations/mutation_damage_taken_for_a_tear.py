"""Recovery treats every invalid record as a torn tail, and truncates the log there."""

from typing import Any

import pytest

from paramserver.consensus.storage.wal import recovery
from paramserver.consensus.storage.wal.batches import Evidence

NAME = "damage_taken_for_a_tear"
HAZARD = "23: corruption in the middle of the log is truncated as if it were a torn tail"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_wal_corruption.py::test_bit_flip_before_last_batch_is_always_reported",
    "tests/unit/consensus/runtime/test_runtime_corruption.py::test_replica_with_corrupt_entry_does_not_count_until_resynchronized",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "gather_evidence", nothing_was_durable)


def nothing_was_durable(*_: Any) -> Evidence:
    return Evidence()
