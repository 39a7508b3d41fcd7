"""A member fails during a round, and the round history omits which blocks included its contribution."""

import pytest

from paramserver.server.catalogue.rounds import coordinator
from paramserver.wire.block_runs import Runs

NAME = "list_of_rounds_forgets_blocks"
HAZARD = "38: replaying the round history does not reproduce the run's weights (E7)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_rounds.py::test_rounds_continue_as_members_join_and_leave",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def nothing(blocks: set[int]) -> Runs:
        return ()

    monkeypatch.setattr(coordinator, "runs_of", nothing)
