"""A loop that reads its next batch during a push gets the position before that push."""

import pytest

from paramserver.worker.api.model.steps import ModelSteps

NAME = "push_in_flight_looks_interrupted"
HAZARD = "31: a loop that overlaps its pushes counts each batch twice (S27)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_positions.py::test_loop_that_reads_the_next_batch_during_a_push_counts_each_event_once",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ModelSteps, "_position_in_flight", lambda _: None)
