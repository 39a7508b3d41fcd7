"""A table part evicts no rows in a step that updates none of its keys."""

import pytest

from paramserver.server.shard.machine.tables.store.row_store import RowStore
from paramserver.server.shard.machine.tables.store.state import Undo

NAME = "eviction_lost"
HAZARD = "41: an expired table row is still served"
CAUGHT_BY = [
    "tests/unit/server/shard/machine/rows/test_rows_store.py::test_results_are_independent_of_partitioning_and_piece_size[sgd]",
    "tests/simulation/test_simulation_tables.py::test_rows_expire",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    end_step = RowStore._end_step

    def only_with_keys(self: RowStore, undo: Undo, now: int | None) -> None:
        end_step(self, undo, now if any(len(old.rows) for old in undo.rows) else None)

    monkeypatch.setattr(RowStore, "_end_step", only_with_keys)
