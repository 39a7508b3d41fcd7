"""A round waits only for the grace period, so a healthy member that is a little slower never counts."""

import pytest

from paramserver.server.catalogue.rounds.readiness import RoundReadiness

NAME = "round_ignores_live_members"
HAZARD = "38: a round takes a slow member for a dead one (E12)"
CAUGHT_BY = ["tests/simulation/api/test_api_slow_members.py::test_every_round_counts_every_live_member"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RoundReadiness, "_waits_for_live", lambda self, model: False)
