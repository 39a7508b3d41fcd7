"""A group ignores the log that its node can spare, so snapshots add an eighth to the writes of a small model."""

import pytest

from paramserver.consensus.runtime import options

NAME = "small_state_snapshots_often"
HAZARD = "59: a small state is written far more often than needed"
TESTS = "tests/simulation/test_simulation_saturation.py"
CAUGHT_BY = [f"{TESTS}::test_snapshots_add_little_to_the_writes_of_a_small_model_and_its_log_stays_short"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(options, "SNAPSHOT_STRETCH_MAX", 1)
