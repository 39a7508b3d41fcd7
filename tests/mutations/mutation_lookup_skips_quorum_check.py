"""The client accepts a quorum read without judging the reports."""

import pytest

from paramserver.worker.tables import legs

NAME = "lookup_skips_quorum_check"
HAZARD = "15: a linearizable lookup returns the rows of a replica that was cut off (R11)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_a_linearizable_read_avoids_a_replica_that_was_cut_off",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(legs, "confirms", lambda *_: True)
