"""A server takes its own last entry for the group's, so `GetRows` misses the pushes that its replica lacks."""

import pytest

from paramserver.server.reads.by_name import probes

NAME = "reader_trusts_its_own_report"
HAZARD = "15: a read by name misses an acknowledged push"
CAUGHT_BY = ["tests/simulation/api/test_api_reader.py::test_a_probe_does_not_confirm_a_replica_that_has_missed_a_push"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probes, "required_index", lambda reader, _witness: reader.last_index)
