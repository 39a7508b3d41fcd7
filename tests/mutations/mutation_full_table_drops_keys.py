"""A full table acknowledges a step, and drops the gradients of the keys that do not fit."""

import pytest

from paramserver.server.shard.machine.tables.shard import TableShard

NAME = "full_table_drops_keys"
HAZARD = "4: a full table acknowledges gradients that it does not apply (T14)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_full_tables.py::test_a_stream_stops_at_a_full_table_and_then_counts_every_event_once",
    "tests/simulation/test_simulation_full_tables.py::test_a_job_that_grows_its_table_equals_one_with_a_large_table",
    "tests/simulation/test_simulation_tables.py::test_a_step_that_does_not_fit_is_applied_after_its_table_has_grown",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TableShard, "_check_room", lambda self, position, steps: None)
