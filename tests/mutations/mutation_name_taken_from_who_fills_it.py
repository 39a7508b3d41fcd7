"""Creating a model with a different spec deletes a model of the same name that is still being initialized."""

import pytest

from paramserver.worker.api.model.creation import ModelCreator
from paramserver.worker.cluster.catalogue import Description

NAME = "name_taken_from_who_fills_it"
HAZARD = "41: a name is reassigned while another client is initializing its model"
CAUGHT_BY = [
    "tests/unit/worker/test_worker_model_creation.py::test_model_is_not_replaced_while_its_initialization_lease_is_held",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def removed(self: ModelCreator, found: Description) -> str:
        await self._catalogue.delete(found, force=False)
        return ""

    monkeypatch.setattr(ModelCreator, "_removed", removed)
