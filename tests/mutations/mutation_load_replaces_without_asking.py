"""A load replaces any model of its name, even one that is being trained."""

import pytest

from paramserver.server.catalogue.models import replacing

NAME = "load_replaces_without_asking"
HAZARD = "41: a load deletes a trained model without a flag (M5)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_replacing.py::test_a_load_needs_replace_and_while_ranks_are_held_also_force"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replacing, "obstacle", lambda *_: "")
