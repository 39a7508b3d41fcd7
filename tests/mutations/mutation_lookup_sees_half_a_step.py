"""A part returns its newest rows whatever version is asked for, so a lookup mixes parts before and after a step."""

import pytest

from paramserver.server.shard.machine.tables.store.row_store import RowStore

NAME = "lookup_sees_half_a_step"
HAZARD = "37: a lookup has some rows before a step and some after it (T3)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_tables.py::test_restarted_rank_looks_up_rows_from_before_partial_step",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    lookup_own = RowStore.lookup_own
    monkeypatch.setattr(RowStore, "lookup_own", lambda self, hashes, _step, out: lookup_own(self, hashes, None, out))
