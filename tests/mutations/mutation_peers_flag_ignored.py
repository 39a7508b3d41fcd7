"""Only the first leader's own flag decides whether a new cluster is closed."""

import pytest

from paramserver.server.membership.node_features import NodeFeatures

NAME = "peers_flag_ignored"
HAZARD = "41: a new cluster is open because a server without the flag leads first (I7)"
CAUGHT_BY = ["tests/simulation/test_simulation_closed.py::test_first_seeds_pass_and_reach_every_situation"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NodeFeatures, "peer_starts_closed", lambda self: False)
