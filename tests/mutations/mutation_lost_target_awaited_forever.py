"""The mover finds no fault in any target."""

import pytest

from paramserver.server.catalogue.placement import replica_moves

NAME = "lost_target_awaited_forever"
HAZARD = "22: a move to a dead or wiped node never ends"
CAUGHT_BY = [
    "tests/simulation/test_simulation_lost_targets.py::test_move_ends_and_can_be_repeated_after_its_target_is_lost[2]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_moves, "_fault_of_target", lambda move, survey: "")
