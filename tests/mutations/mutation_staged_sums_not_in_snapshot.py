"""A snapshot leaves out the staged sums, as if they were state of the leader only."""

import pytest

from paramserver.server.shard.machine import snapshots

NAME = "staged_sums_not_in_snapshot"
HAZARD = "35: a replica that is restored between the two commits of a step misses the step (S19)"
CAUGHT_BY = [
    "tests/unit/server/shard/test_shard_staging.py::test_a_snapshot_between_the_two_commits_keeps_the_staged_sums",
    "tests/simulation/test_simulation_param_groups.py::test_staged_sums_survive_snapshots",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    load = snapshots._load_staged
    monkeypatch.setattr(snapshots, "_load_staged", lambda *given: load(*given) and None)
