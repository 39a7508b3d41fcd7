"""A worker ignores the step that the servers report with its rank."""

import pytest

from paramserver.worker.cluster.rank_lease import RankLease

NAME = "restarted_rank_begins_at_zero"
HAZARD = "35: a restarted worker does not resume at the current step (S7)"
CAUGHT_BY = [
    "tests/process/test_cluster_faults.py::test_a_killed_worker_takes_its_rank_back",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    claim = RankLease._claim

    async def at_step_zero(self):
        await claim(self)
        self.step = 0
        return 0

    monkeypatch.setattr(RankLease, "_claim", at_step_zero)
