"""A thread of the client reads the caller's CuPy arrays without waiting for the caller's stream."""

import pytest

NAME = "gpu_call_skips_wait"
HAZARD = "60: reads a GPU array before the caller's stream has written it"
CAUGHT_BY = [
    "tests/adapters/gpu/test_gpu_doors.py::test_a_door_gives_the_result_of_numpy[initial-blocking-non-blocking-gpu1-float32-dense]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.device import caller

    monkeypatch.setattr(caller, "order", lambda first, then: None)
