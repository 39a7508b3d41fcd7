"""One leader keeps waiting for a server that the others have left behind."""

import pytest

from paramserver.consensus.runtime.policies.exchange import Fitness
from paramserver.consensus.transport.fitness import State, Verdict

NAME = "leaders_judge_apart"
HAZARD = "57: the leaders take turns waiting for a far slower server"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired.py::test_known_fault_reaches_its_policy[slow-disk-with-locks]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    shared = Fitness.verdict_of

    def own_opinion(self, node):
        return Verdict(State.SLOWER) if self._services.node == 2 != node else shared(self, node)

    monkeypatch.setattr(Fitness, "verdict_of", own_opinion)
