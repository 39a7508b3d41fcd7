"""A version is published before every data group has confirmed that its weights are complete."""

import pytest

from paramserver.server.catalogue.models.lifecycle import Lifecycle

NAME = "half_a_version_published"
HAZARD = "37: a version is published before all its weights have arrived (P1)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_publishing.py::test_publish_requires_complete_weights_in_every_group"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def believe(*_: object, **__: object) -> None:
        return None

    monkeypatch.setattr(Lifecycle, "_refuse_incomplete", believe)
