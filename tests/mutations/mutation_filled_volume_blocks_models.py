"""Admission treats a volume that other files have filled like one that is too small."""

import pytest

from paramserver.server.catalogue.models import footprint

NAME = "filled_volume_blocks_models"
HAZARD = "57: one filled volume blocks every new model and published version"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_volumes.py::test_one_filled_volume_is_like_a_dead_server",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(footprint, "_has_majority", lambda group, hosted, nodes: False)
