"""A rollback affects only one part, and the publishers of the other parts are not notified."""

from collections.abc import Iterable
from dataclasses import replace

import pytest

from paramserver.server.catalogue.commands import RollBack
from paramserver.server.catalogue.publishing import versions
from paramserver.server.catalogue.sessions import CommandResult
from paramserver.server.catalogue.state import ModelRecord, SessionId

NAME = "parts_go_back_alone"
HAZARD = "37: a version mixes parts from before and after a rollback (P1)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_parts.py::test_first_rollback_call_rolls_back_all_parts",
    "tests/simulation/test_simulation_publishing_parts.py::test_all_parts_of_a_version_have_same_predecessor",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def alone(
        _: Iterable[ModelRecord], model: ModelRecord, command: RollBack, session: SessionId
    ) -> tuple[ModelRecord, ...] | CommandResult:
        rolled = versions.roll_back(model, command, session)
        return rolled if isinstance(rolled, CommandResult) else (replace(model, published=rolled),)

    monkeypatch.setattr(versions, "roll_back_together", alone)
