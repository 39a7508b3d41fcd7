"""A replica that is restored from a snapshot has lost the gathers and the tracked state."""

import pytest

from paramserver.server.shard.machine import snapshots
from paramserver.server.shard.machine.rank_values import NO_VALUES

NAME = "rank_values_not_in_snapshot"
HAZARD = "37: a snapshot has the weights but not the values of the ranks (S17, S18)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_rank_values_survive_snapshots",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    dump = snapshots._dump_values
    monkeypatch.setattr(snapshots, "_dump_values", lambda _: dump(NO_VALUES))
