"""A replica whose entries are all in its snapshot reports an empty log for quorum reads."""

import pytest

from paramserver.consensus.core.interface import ReplicaReport
from paramserver.consensus.core.replica.core import ReplicaCore

NAME = "quorum_read_ignores_snapshot"
HAZARD = "15: a quorum read misses the entries in a snapshot"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quorum_reads.py::test_replicas_with_different_snapshots_confirm_each_other",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = ReplicaCore.report

    def wrong(self: ReplicaCore) -> ReplicaReport:
        report = original(self)
        return report if self._log.entry(report.last_index) else report._replace(last_index=0)

    monkeypatch.setattr(ReplicaCore, "report", wrong)
