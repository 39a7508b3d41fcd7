"""The inline PTX that converts a float64 gradient rounds toward zero instead of to nearest."""

import pytest

NAME = "gpu_rounds_toward_zero"
HAZARD = "60: a GPU kernel uses the wrong rounding mode"
CAUGHT_BY = ["tests/unit/worker/device/test_device_kernels.py::test_gather_matches_numpy"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.device import kernels

    monkeypatch.setattr(kernels, "SOURCE", kernels.SOURCE.replace("cvt.rn.f32.f64", "cvt.rz.f32.f64"))
