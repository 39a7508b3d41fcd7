"""A step reuses the memory of a result that the script has dropped, and of no other."""

import numpy as np
import pytest

from paramserver.worker.pull import spare_memory
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import client_of, gradients, model_of, until


@pytest.fixture
def model(monkeypatch):
    monkeypatch.setattr(spare_memory, "MALLOC_REUSES_BYTES", 0)
    with client_of(FakeCluster()) as client:
        yield model_of(client)


def step(model):
    return model.push_pull(gradients(model.step)).result()


@pytest.mark.parametrize(
    "kept_of",
    [
        lambda weights: weights.flat,
        lambda weights: weights["a"][3:].T[5],
        lambda weights: weights["b"].view(np.recarray),
        lambda weights: memoryview(weights["b"]),
        lambda weights: np.from_dlpack(weights["b"]),
    ],
    ids=["flat", "view", "subclass", "memoryview", "dlpack"],
)
def test_later_steps_change_nothing_that_the_script_keeps_of_a_result(model, kept_of):
    kept = kept_of(step(model))
    values = kept.tobytes()
    for _ in range(5):
        step(model)
        assert kept.tobytes() == values


def test_a_step_receives_its_weights_into_the_memory_of_a_dropped_result(model):
    """The test holds each result's underlying memory, so that malloc cannot return the same address instead."""
    memories = []

    def reuses():
        weights = step(model)
        assert weights.digest() == model.pull().digest()
        memories.append(weights.flat.base.obj)
        return any(memories[-1] is earlier for earlier in memories[:-1])

    until(reuses)
