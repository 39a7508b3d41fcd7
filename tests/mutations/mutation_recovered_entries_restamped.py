from dataclasses import replace

import pytest

from paramserver.consensus.core.interface import Suffix
from paramserver.consensus.core.paxos.recovery import LogRecovery

NAME = "recovered_entries_restamped"
HAZARD = "48: Paxos: recovered entries get the new ballot, and are chosen by counting"
CAUGHT_BY = ["tests/unit/consensus/core/test_core_paxos.py::test_recovered_entries_keep_ballots_and_commit_with_no_op"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    handle_suffix = LogRecovery.handle_suffix

    def restamp(self: LogRecovery, suffix: Suffix) -> None:
        handle_suffix(
            self, replace(suffix, entries=tuple(replace(entry, term=suffix.term) for entry in suffix.entries))
        )

    monkeypatch.setattr(LogRecovery, "handle_suffix", restamp)
