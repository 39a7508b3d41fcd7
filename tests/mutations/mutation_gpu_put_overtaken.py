"""The caller's stream does not wait for the kernel that reads a gradient, so it can overwrite the gradient first."""

import pytest

NAME = "gpu_put_overtaken"
HAZARD = "60: reads a GPU array after the caller has overwritten it"
CAUGHT_BY = [
    "tests/unit/worker/device/test_device_steps.py::test_steps_are_bit_identical_to_the_host[cupy-{}-tensor_by_tensor]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.device.cuda import Cuda

    monkeypatch.setattr(Cuda, "before", lambda self, stream: None)
