"""Leaders never wait for a follower outside their quorum."""

import pytest

from paramserver.consensus.runtime.policies.pacing import Pacing

NAME = "lag_unbounded"
HAZARD = "57: a slower follower falls behind without limit"
CAUGHT_BY = [
    "tests/simulation/test_simulation_saturation.py::test_any_server_can_fail_beside_a_slower_follower[raft]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Pacing, "_admit", lambda self: None)
