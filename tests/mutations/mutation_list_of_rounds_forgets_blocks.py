"""A round lost a member half-way, and the list does not say which blocks had it with that member."""

import pytest

from paramserver.server.catalogue.rounds import coordinator
from paramserver.wire.block_runs import Runs

NAME = "list_of_rounds_forgets_blocks"
HAZARD = "38: in another form: the list of rounds gives other bits than the run had (E7)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_rounds.py::test_members_come_and_go_and_rounds_go_on",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def nothing(blocks: set[int]) -> Runs:
        return ()

    monkeypatch.setattr(coordinator, "runs_of", nothing)
