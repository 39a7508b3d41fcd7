"""Another spec takes a name without asking whether somebody is giving the model its values."""

import pytest

from paramserver.worker.api.model_creation import ModelCreator
from paramserver.worker.cluster.catalogue import Description

NAME = "name_taken_from_who_fills_it"
HAZARD = "41: first half, a name changes hands while the model before is still written to"
CAUGHT_BY = [
    "tests/unit/worker/test_worker_creating.py::test_who_is_giving_values_is_not_interrupted",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def removed(self: ModelCreator, found: Description) -> str:
        await self._catalogue.delete(found, force=False)
        return ""

    monkeypatch.setattr(ModelCreator, "_removed", removed)
