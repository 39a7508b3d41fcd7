"""The first leader serves workers until its command to close the cluster is applied."""

import pytest

from paramserver.server.catalogue.backups.opening import Opening

NAME = "serves_before_closing"
HAZARD = "41: a new cluster serves a worker before it has recorded that it is closed (I7)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_opening.py::test_a_leader_serves_no_call_until_it_has_closed_the_cluster",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Opening, "is_closed", property(lambda self: self._machine.closed))
