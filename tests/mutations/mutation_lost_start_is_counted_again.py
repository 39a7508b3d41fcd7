"""After corruption has destroyed the record of a start, the next start reports the same incarnation or a lower one."""

import pytest

from paramserver.consensus.storage.wal.recovery import Reader

NAME = "lost_start_is_counted_again"
HAZARD = "23: corruption in the log makes the peers reject a server as an older copy"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_wal_corruption.py::test_a_start_with_a_destroyed_head_is_never_counted_again",
    "tests/simulation/test_simulation_stories.py::test_a_server_with_a_corrupt_record_of_its_start_is_rebuilt",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Reader, "_skip_lost_starts", lambda self, first_lost: None)
