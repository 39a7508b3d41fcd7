"""Only the leader checks what a load may replace, so a worker can join between that check and the replacement."""

from dataclasses import replace

import pytest

from paramserver.model.replacement import Replacement
from paramserver.server.catalogue.machine import CatalogueMachine

NAME = "load_checks_only_before_it_opens"
HAZARD = "41: a load replaces a model that a worker has joined since the check (M5)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_replacing.py::test_a_worker_that_joins_after_the_leaders_check_stops_the_load"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    open_ = CatalogueMachine._open

    def unchecked(machine, command, session):
        return open_(machine, replace(command, replacement=Replacement.UNSTATED), session)

    monkeypatch.setattr(CatalogueMachine, "_open", unchecked)
