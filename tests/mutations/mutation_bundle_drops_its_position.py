"""A leader logs the blocks of an asynchronous run without the position that came with them."""

import pytest

from paramserver.server.shard.leader import async_pushes

NAME = "bundle_drops_its_position"
HAZARD = "39: a push is applied without its position, so a restart repeats its batch (Y7)"
CAUGHT_BY = ["tests/simulation/api/test_api_bundles.py::test_tables_dense_weights_and_position_share_one_entry"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(async_pushes, "position_command", lambda hello, step, value: b"")
