"""The inline PTX that accumulates gradients flushes denormals to zero, as CuPy's compiler options would."""

import pytest

NAME = "gpu_sum_flushes_denormals"
HAZARD = "60: gradients that are accumulated on a GPU differ from the host's sum"
CAUGHT_BY = [
    "tests/unit/worker/device/test_device_steps.py::test_steps_are_bit_identical_to_the_host[cupy-{}-accumulated]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.device import kernels

    monkeypatch.setattr(kernels, "SOURCE", kernels.SOURCE.replace("add.rn.f32", "add.rn.ftz.f32"))
