"""A rollback checks only the manifest of its target."""

import asyncio

import pytest

from paramserver.worker.publish.runs.reader import RunReader

NAME = "rollback_unverified"
HAZARD = "56: a rollback returns to a version that cannot be read (J12)"
CAUGHT_BY = [
    "tests/unit/worker/runs/test_run_storage_model.py::test_no_sequence_of_actions_and_accidents_breaks_a_promise",
    "tests/unit/worker/runs/test_run_file_store.py::test_a_rollback_verifies_its_target_and_can_be_undone_until_the_next_version",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RunReader, "verify", lambda _: asyncio.sleep(0))
