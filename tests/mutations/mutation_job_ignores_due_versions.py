"""A job that makes local copies drops the pacer's request for a durable version."""

import pytest

NAME = "job_ignores_due_versions"
HAZARD = "29: with local copies, the job stores no durable version before its end"
CAUGHT_BY = [
    "tests/adapters/torch/test_torch_run_schedule.py::test_a_run_with_default_settings_keeps_storing_durable_versions",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.run.job.job import Job

    vote = Job._vote

    def without_due(self, *arguments, **options):
        own = vote(self, *arguments, **options)
        return own._replace(due=0) if own.local_due else own

    monkeypatch.setattr(Job, "_vote", without_due)
