"""A member fails during a round, and the round history omits which blocks included its contribution."""

import pytest

from paramserver.server.catalogue.rounds import coordinator
from paramserver.wire.block_runs import Runs

NAME = "list_of_rounds_forgets_blocks"
HAZARD = "38: replaying the round history does not reproduce the run's weights (E7)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_rounds.py::test_rounds_continue_as_members_join_and_leave",
    "tests/process/test_process_rounds.py::test_replay_is_exact_for_round_that_lost_member_midway",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def nothing(blocks: set[int]) -> Runs:
        return ()

    monkeypatch.setattr(coordinator, "runs_of", nothing)
