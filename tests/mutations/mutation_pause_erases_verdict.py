"""A short pause erases the evidence that a server is slow."""

import pytest

from paramserver.consensus.runtime.policies.exchange import Fitness
from paramserver.consensus.runtime.policies.judge import Judge

NAME = "pause_erases_verdict"
HAZARD = "57: a far slower server that sometimes pauses is never left behind"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired.py::test_known_fault_reaches_its_policy[slow-disk-with-pauses]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def forget(self, paused_ms):
        self._judge = Judge(self._periods, self._services.options.slowdown_max)

    monkeypatch.setattr(Fitness, "note_pause", forget)
