"""A synchronous model with half a step gets other ranks, whose first batches the updated blocks then ignore."""

from dataclasses import replace

import pytest

from paramserver.worker.checkpoint import resize

NAME = "resize_finishes_half_a_step"
HAZARD = "39: a change in size loses the events of an interrupted step (S28)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_stream_resizing.py::test_a_synchronous_model_with_half_a_batch_keeps_its_ranks"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    records = resize.synchronous_records
    monkeypatch.setattr(
        resize, "synchronous_records", lambda saved, ranks: records(replace(saved, unfinished=None), ranks)
    )
