"""The diagnosis finds no cause for any slowness."""

import pytest

from paramserver.consensus.runtime.policies import diagnosis
from paramserver.consensus.transport.fitness import Cause

NAME = "cause_never_named"
HAZARD = "57: the alarm of a far slower disk names no cause"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired_scripts.py::test_scenario_keeps_progress_truth_and_calm[a-far-slower-disk-beside-a-job-that-computes]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(diagnosis, "cause_of", lambda speed: Cause.UNKNOWN)
