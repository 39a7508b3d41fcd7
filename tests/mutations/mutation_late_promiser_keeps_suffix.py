from collections.abc import Sequence

import pytest

from paramserver.consensus.core.interface import Entry
from paramserver.consensus.core.replica.log import Log

NAME = "late_promiser_keeps_suffix"
HAZARD = "50: Paxos: an acceptor whose promise came late keeps its longer, stale suffix"
CAUGHT_BY = ["tests/unit/consensus/core/test_core_paxos.py::test_longer_log_of_late_acceptor_is_truncated"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def beyond_the_end(self: Log, entries: Sequence[Entry]) -> int:
        return sum(entry.index <= self.last_index for entry in entries)

    monkeypatch.setattr(Log, "_first_new", beyond_the_end)
