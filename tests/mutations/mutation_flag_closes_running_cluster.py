"""A server with --start-closed treats an opened cluster as new, and closes it again."""

import pytest

from paramserver.server.catalogue.machine import CatalogueMachine

NAME = "flag_closes_running_cluster"
HAZARD = "41: a flag for new clusters closes one that was opened (I7)"
CAUGHT_BY = ["tests/unit/server/catalogue/test_catalogue_opening.py::test_only_the_first_registration_closes_a_cluster"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CatalogueMachine, "is_new", property(lambda self: not self.models))
