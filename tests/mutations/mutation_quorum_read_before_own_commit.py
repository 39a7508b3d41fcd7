"""A new leader reports its commit index before it has committed an entry of its own term."""

import pytest

from paramserver.consensus.core.interface import ReplicaReport, Role
from paramserver.consensus.core.replica.core import ReplicaCore

NAME = "quorum_read_before_own_commit"
HAZARD = "14: a quorum read trusts the commit index of a new leader"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quorum_reads.py::test_new_leader_needs_end_of_its_log_until_its_first_commit",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = ReplicaCore.report

    def wrong(self: ReplicaCore) -> ReplicaReport:
        report = original(self)
        leads = report.replica and self._state.role is Role.LEADER
        return report._replace(leader_commit=self._commit.index) if leads else report

    monkeypatch.setattr(ReplicaCore, "report", wrong)
