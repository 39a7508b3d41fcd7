"""A node whose data directory is registered is assumed to hold its voters."""

import pytest

from paramserver.server.catalogue.placement.observations import Survey

NAME = "replacement_ignores_lost_voters"
HAZARD = "23: a repeated replacement reports success for a node without replicas"
CAUGHT_BY = [
    "tests/simulation/test_simulation_lost_targets.py::test_move_ends_and_can_be_repeated_after_its_target_is_lost[0]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Survey, "lost_voters", lambda self, node: {})
