"""A checkpoint takes over the model's name before its values have been loaded."""

from collections.abc import Iterable

import pytest

from paramserver.server.catalogue.models import table
from paramserver.server.catalogue.state import ModelRecord

NAME = "name_changes_hands_early"
HAZARD = "41: after a loader crashes, the model's name refers to an incomplete model (M1)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_models.py::test_load_replaces_previous_generation_only_when_opened"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def newest(records: Iterable[ModelRecord], name: str) -> ModelRecord | None:
        return max(
            (record for record in records if record.spec.name == name),
            key=lambda record: record.generation,
            default=None,
        )

    monkeypatch.setattr(table, "named", newest)
