"""Saving, loading and deleting a model during simulated training (M1 ids-never-reused, R4 pinned-step).

A client saves, loads and deletes the model, and is sometimes killed midway. Leaders fail, nodes lose power and groups
are partitioned. In each generation, every rank must be bit-identical to a NumPy run that resumes from the checkpoint
and its learning rates. No client may receive a version of another generation. At the end, no replica may hold data of a
deleted model or an abandoned load.
"""

import pytest

from tests.simulation.seeds import run_until
from tests.simulation.system_seeds import run_keeping_seed

REQUIRED_EVENTS = (
    "model loaded",
    "model deleted",
    "load given up",
    "changer killed",
    "rank killed",
    "rank: opened again",
)


@pytest.mark.timeout(300)
def test_each_generation_resumes_exactly_from_its_checkpoint() -> None:
    run_until(run_keeping_seed, *REQUIRED_EVENTS)
