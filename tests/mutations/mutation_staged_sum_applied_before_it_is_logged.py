"""The leader releases a sum that is not logged yet, so the replicas apply an earlier staged sum."""

import pytest

from paramserver.server.shard.leader.staging import ReleasedSums

NAME = "staged_sum_applied_before_it_is_logged"
HAZARD = "34: a release carries the norm of one sum but applies a different sum (S19)"
CAUGHT_BY = ["tests/unit/server/shard/test_shard_staging.py::test_a_new_leader_applies_the_sums_that_it_staged_itself"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    propose = ReleasedSums._propose

    def at_once(self: ReleasedSums) -> None:
        for run in self._due:
            run.logged = True
        propose(self)

    monkeypatch.setattr(ReleasedSums, "_propose", at_once)
