"""A source raises its first failure, instead of retrying until its timeout."""

import pytest

from paramserver.worker.api.streams.patience import Patience

NAME = "source_errors_are_final"
HAZARD = "39: the failover of one broker ends a job"
CAUGHT_BY = ["tests/process/test_process_streams.py::test_a_job_passes_through_the_loss_of_each_of_three_brokers"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(self, what, error):
        raise error

    monkeypatch.setattr(Patience, "failed", fail)
