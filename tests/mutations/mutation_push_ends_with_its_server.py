"""A worker takes a broken connection to a leader for a permanent error."""

import pytest

from paramserver.worker.push import pusher

NAME = "push_ends_with_its_server"
HAZARD = "32: the loss of one server ends the training"
CAUGHT_BY = [
    "tests/process/test_cluster_faults.py::test_training_survives_server_kill_and_restart[a data group's leader]",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    transient = pusher.transient
    monkeypatch.setattr(pusher, "transient", lambda refusal: transient(refusal) and refusal.code != "UNAVAILABLE")
