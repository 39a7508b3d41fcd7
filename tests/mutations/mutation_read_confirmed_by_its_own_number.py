"""The leader matches heartbeat responses against the reader's token instead of its own round number."""

import pytest

from paramserver.consensus.core.replica.reads import Reads

NAME = "read_confirmed_by_its_own_number"
HAZARD = "13: a stale leader confirms a read because the client reused a token"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_reads.py::test_reused_read_token_needs_new_confirmation",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Reads.round_begins

    def wrong(self: Reads, number: int) -> None:
        original(self, self._waiting[0].token if self._waiting else number)

    monkeypatch.setattr(Reads, "round_begins", wrong)
