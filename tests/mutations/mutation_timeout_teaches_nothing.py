"""The client does not remember which server was silent."""

import pytest

from paramserver.worker.pull.replicas import ReplicaChooser

NAME = "timeout_teaches_nothing"
HAZARD = "28: a frozen server fails one call after another (R12)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_a_silent_server_costs_a_hurried_reader_at_most_one_call",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReplicaChooser, "watch", lambda *_: None)
