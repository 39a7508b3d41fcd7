"""A lookup that finds half a step reads again at the lower version, from a replica that may lack an edit."""

import pytest

from paramserver.worker.tables.lookup import RowReader

NAME = "second_read_forgets_edits"
HAZARD = "15: a linearizable lookup returns a deleted row (R14)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_stale_reads.py::test_a_lookup_during_half_a_step_includes_an_edit_that_one_replica_lacks",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RowReader, "_require_edits", lambda self, states: None)
