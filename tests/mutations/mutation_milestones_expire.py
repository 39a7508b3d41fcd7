"""Milestones expire like other versions."""

import pytest

from paramserver.worker.publish.runs import history

NAME = "milestones_expire"
HAZARD = "56: a milestone expires (J12)"
CAUGHT_BY = [
    "tests/unit/worker/runs/test_run_storage_model.py::test_no_sequence_of_actions_and_accidents_breaks_a_promise",
    "tests/unit/worker/runs/test_run_file_store.py::test_a_job_resumes_from_the_storage_whatever_its_servers_know",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "thinned", lambda versions, keep: versions[-keep:])
