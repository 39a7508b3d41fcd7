"""A distrusted replica declines the leader's snapshot, because its log already has those entries."""

import pytest

from paramserver.consensus.runtime.snapshots.rebuild import StateRebuild

NAME = "rebuild_declines_snapshot"
HAZARD = "23: a diverged replica is never rebuilt"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_runtime_rebuilding.py::test_distrusted_follower_is_rebuilt_from_leaders_snapshot",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StateRebuild, "wants", lambda self, meta: False)
