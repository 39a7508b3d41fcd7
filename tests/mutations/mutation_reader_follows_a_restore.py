"""A reader follows every new generation of its model, so a restore silently takes it back in time."""

import pytest

from paramserver.worker.cluster.catalogue import Description

NAME = "reader_follows_a_restore"
HAZARD = "15: a reader takes a restore for a change, and silently goes back (T13)"
CAUGHT_BY = ["tests/simulation/api/test_api_following.py::test_a_restore_is_never_followed"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Description, "continues", lambda self, earlier: earlier.model < self.model)
