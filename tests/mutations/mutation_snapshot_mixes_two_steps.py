"""A view does not save rows before a step changes them, so a snapshot has rows from before and after that step."""

import pytest

from paramserver.server.shard.machine.tables.store.row_store import PartView

NAME = "snapshot_mixes_two_steps"
HAZARD = "37: a snapshot has some rows of one step and some of a later one (T2)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_tables.py::test_snapshot_written_during_training_is_consistent",
    "tests/unit/server/shard/test_shard_tables.py::test_a_snapshot_shows_its_step_while_training_continues",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PartView, "keep", lambda *_, **__: None)
