"""A replica that may have lost acknowledged entries reports the end of its log for quorum reads."""

import pytest

from paramserver.consensus.core.interface import ReplicaReport
from paramserver.consensus.core.replica.core import ReplicaCore

NAME = "quorum_read_with_forgetful_replica"
HAZARD = "23: a replica whose acknowledged entries are gone confirms a quorum read"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quorum_reads.py::test_forgetful_or_distrusted_replica_takes_no_part",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = ReplicaCore.report

    def wrong(self: ReplicaCore) -> ReplicaReport:
        state = self._state
        if state.forgetful:
            return ReplicaReport(state.group, state.me, state.term, self._log.last_index, 0, *state.membership.partners)
        return original(self)

    monkeypatch.setattr(ReplicaCore, "report", wrong)
