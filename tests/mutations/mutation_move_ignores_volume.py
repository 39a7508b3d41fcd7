"""The volume of a move's target is unknown."""

import pytest

from paramserver.server.catalogue.placement.observations import Survey

NAME = "move_ignores_volume"
HAZARD = "22: replicas move to a volume that is too small"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_rebalancing.py::test_volume_of_a_server_that_waits_to_be_admitted_is_checked",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Survey, "volume_of", lambda self, node: 0)
