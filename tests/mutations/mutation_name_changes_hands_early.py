"""A checkpoint takes over the model's name before its values have been loaded."""

from collections.abc import Iterable

import pytest

from paramserver.server.catalogue.models import table
from paramserver.server.catalogue.state import ModelRecord

NAME = "name_changes_hands_early"
HAZARD = "41: after a loader crashes, the model's name refers to an incomplete model (M1)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_models.py::test_a_load_leaves_the_generation_before_alone_until_it_is_open"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def newest(found: Iterable[ModelRecord], name: str) -> ModelRecord | None:
        return max((one for one in found if one.spec.name == name), key=lambda one: one.generation, default=None)

    monkeypatch.setattr(table, "named", newest)
