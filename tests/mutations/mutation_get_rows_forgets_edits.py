"""`GetRows` reads the newer parts again at the lower version, from a replica that may lack an edit."""

import pytest

from paramserver.server.reads.by_name import replicas

NAME = "get_rows_forgets_edits"
HAZARD = "15: a read by name returns a deleted row (R14)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_stale_reads.py::test_get_rows_during_half_a_step_includes_a_deletion_that_one_replica_lacks",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    fill = replicas._fill
    monkeypatch.setattr(replicas, "_fill", lambda piece, payload, version, age, *_: fill(piece, payload, version, age))
