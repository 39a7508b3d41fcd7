"""A part returns its newest rows whatever version is asked for, so a lookup mixes parts before and after a step."""

from collections.abc import Sequence

import pytest

from paramserver.numerics.tables.keys import Hashes
from paramserver.numerics.types import Flat
from paramserver.server.shard.machine.tables.shard import TableShard

NAME = "lookup_sees_half_a_step"
HAZARD = "37: a lookup has some rows before a step and some after it (T3)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_tables.py::test_restarted_rank_looks_up_rows_from_before_partial_step",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    lookup = TableShard.lookup

    def newest(self: TableShard, hashes: Sequence[Hashes], _version: int) -> Flat | None:
        return lookup(self, hashes, self.stores[0].step)

    monkeypatch.setattr(TableShard, "lookup", newest)
