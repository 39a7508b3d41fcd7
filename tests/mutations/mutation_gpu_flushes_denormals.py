"""The inline PTX that removes the loss scale flushes denormals to zero, as CuPy's compiler options would."""

import pytest

NAME = "gpu_flushes_denormals"
HAZARD = "60: a GPU kernel flushes denormals to zero"
CAUGHT_BY = ["tests/unit/worker/device/test_device_kernels.py::test_gather_matches_numpy"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.device import kernels

    monkeypatch.setattr(kernels, "SOURCE", kernels.SOURCE.replace("mul.rn.f32", "mul.rn.ftz.f32"))
