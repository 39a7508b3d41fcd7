"""The leader resends from `acknowledged + 1` while later batches are still in flight."""

import pytest

from paramserver.consensus.core.replica.progress import Progress

NAME = "resend_in_flight"
HAZARD = "3: the leader resends from acked + 1 while later batches are in flight"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_replication.py::test_partial_acknowledgement_does_not_resend_inflight_entries",
    "tests/unit/consensus/core/test_core_replication.py::test_leader_sends_empty_append_to_silent_peer",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    matched = Progress.matched

    def matched_and_begin_again(self: Progress, index: int, *, probed: bool) -> bool:
        moved = matched(self, index, probed=probed)
        if moved and self.window:
            self.window.clear()
            self.window_bytes = 0
            self.next_index = self.match_index + 1
        return moved

    monkeypatch.setattr(Progress, "matched", matched_and_begin_again)
