"""A reader ignores the record of a change, and silently reads the initial values of a table that was reset."""

import pytest

from paramserver.worker.api.model import lost_names

NAME = "reader_follows_a_reset"
HAZARD = "15: a reader continues with a table or tensor that a change has reset (T13)"
CAUGHT_BY = ["tests/simulation/api/test_api_following.py::test_a_tensor_that_was_reset_raises_and_the_others_continue"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_names, "_recorded_fates", lambda before, now: iter(()))
