"""A list overwrites another job's list of the same number."""

import pytest

from paramserver.worker.publish.runs.storage import Storage

NAME = "list_not_exclusive"
HAZARD = "55: two jobs on different clusters both continue a run (J11)"
CAUGHT_BY = [
    "tests/unit/worker/runs/test_run_storage_model.py::test_no_sequence_of_actions_and_accidents_breaks_a_promise",
    "tests/unit/worker/runs/test_run_file_store.py::test_a_job_that_is_taken_over_during_its_commit_changes_nothing_after_that",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Storage, "create", lambda files, name, data: files.write(name, data) is None)
