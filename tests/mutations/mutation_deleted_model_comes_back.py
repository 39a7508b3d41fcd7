"""A group accepts a delayed create command for a deleted model, and then keeps the model forever."""

import pytest

from paramserver.server.shard.machine.deleted_models import Deleted

NAME = "deleted_model_comes_back"
HAZARD = "41: a delayed command recreates a deleted model"
CAUGHT_BY = [
    "tests/unit/server/shard/machine/test_shard_loading.py::test_deleted_shard_cannot_be_recreated",
    "tests/unit/server/shard/machine/test_shard_loading.py::test_deletion_does_not_block_creating_an_earlier_model",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Deleted, "has", lambda _self, _model: False)
