"""`Model.totals` counts the rows of whichever replicas report their status."""

import pytest

from paramserver.worker.api.model import totals

NAME = "totals_trust_any_replica"
HAZARD = "15: the number of rows omits an acknowledged deletion (R7)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_row_counts_need_a_report_of_the_replica_that_was_confirmed",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = totals._rows
    monkeypatch.setattr(totals, "_rows", lambda engine, _confirmed: rows(engine, ()))
