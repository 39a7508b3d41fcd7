"""A group accepts a delayed create command for a deleted model, and then keeps the model forever."""

import pytest

from paramserver.server.shard.deleted_models import Deleted

NAME = "deleted_model_comes_back"
HAZARD = "41: a delayed command recreates a deleted model"
CAUGHT_BY = [
    "tests/unit/server/shard/test_shard_loading.py::test_a_deleted_shard_is_gone_and_does_not_come_back",
    "tests/unit/server/shard/test_shard_loading.py::test_a_model_that_is_on_its_way_into_the_group_still_comes",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Deleted, "has", lambda _self, _model: False)
