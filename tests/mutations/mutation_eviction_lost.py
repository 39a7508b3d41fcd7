"""A step without gradients for a table evicts nothing."""

import pytest

from paramserver.server.rows.store import RowStore

NAME = "eviction_lost"
HAZARD = "41: second half, a row of a table that has expired is still served"
CAUGHT_BY = ["tests/simulation/test_simulation_tables.py::test_rows_expire_in_steps_that_do_not_update_their_table"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def only_count(self: RowStore) -> None:
        self.previous, self.step = (), self.step + 1

    monkeypatch.setattr(RowStore, "skip", only_count)
