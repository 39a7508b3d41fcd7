"""A worker's token may replace a model that it may not delete."""

import pytest

from paramserver.model.replacement import Replacement

NAME = "worker_token_replaces_a_model"
HAZARD = "61: replacing a model needs fewer rights than deleting it (M5)"
CAUGHT_BY = ["tests/process/test_process_replacing.py::test_only_an_admin_replaces_a_trained_model"]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Replacement, "deletes", False)
