"""A read is attached to the previous heartbeat round, whose responses may predate a pause."""

import pytest

from paramserver.consensus.core.replica.reads import Reads

NAME = "read_rides_on_an_old_round"
HAZARD = "15: a leader serves stale reads after a pause longer than the election timeout"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_reads.py::test_round_completed_before_read_does_not_confirm_it",
    "tests/unit/consensus/core/test_core_random.py::test_random_faults_preserve_safety",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Reads.send_due

    def wrong(self: Reads) -> None:
        self.round_begins(self._replication.round)
        original(self)

    monkeypatch.setattr(Reads, "send_due", wrong)
