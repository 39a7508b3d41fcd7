"""Leaders wait for a server however slow it is."""

import pytest

from paramserver.consensus.runtime.policies.judge import Judge

NAME = "slow_voter_awaited_forever"
HAZARD = "57: a far slower server sets the pace of training"
CAUGHT_BY = [
    "tests/simulation/test_simulation_saturation.py::test_far_slower_leader_is_replaced_and_left_behind[raft]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Judge, "_fill_rate", lambda self, slowdown: 0.0)
