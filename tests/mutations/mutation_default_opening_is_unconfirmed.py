"""A reader opens a model from any replica's description, although it has not accepted old data."""

import pytest

from paramserver.worker.api.client.client import Client
from paramserver.worker.types.consistency import ALLOW_STALE

NAME = "default_opening_is_unconfirmed"
HAZARD = "15: a reader opens a model that may have been replaced (R7)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_without_majority.py::test_by_default_a_model_does_not_open_on_the_survivor",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    model = Client.model

    def lenient(self, name, *spec, **options):
        if not spec and options.get("rank") is None:
            options.setdefault("consistency", ALLOW_STALE)
        return model(self, name, *spec, **options)

    monkeypatch.setattr(Client, "model", lenient)
