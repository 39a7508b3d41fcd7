"""A replacement never cancels an earlier move."""

import pytest

from paramserver.server.catalogue.placement import replacing

NAME = "replacement_keeps_obsolete_moves"
HAZARD = "23: a node that is wiped during its rebuild keeps moves to its lost directory"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_rebalancing.py::test_node_that_is_wiped_during_its_rebuild_is_rebuilt_by_one_request",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replacing, "_is_obsolete", lambda *_: False)
