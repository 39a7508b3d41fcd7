"""Tests that the devices "auto" and "cupy" select a working GPU for the local rank."""

from __future__ import annotations

import threading
import warnings
from unittest import mock

import numpy as np
import pytest

from paramserver.errors import InvalidArgument
from paramserver.worker import device as devices
from paramserver.worker.api.link import Link
from tests.softgpu import control
from tests.unit.worker.device.helpers import (
    device_of,
    random_gradients,
)
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import SHAPES, client_of, model_of

pytestmark = [pytest.mark.cupy, pytest.mark.softgpu]

NO_CUBLAS = ImportError('Failure finding "libcublasLt.so.12": No such file: libcublasLt.so.12')
"""CuPy 14 raises this at the first matrix product if the CUDA libraries are not installed."""


def break_gpu(monkeypatch: pytest.MonkeyPatch, error: Exception | int) -> None:
    """Make the trial computation fail with a CUDA status, or with an exception that CuPy itself raises."""
    if isinstance(error, int):
        control.fail("cudaMemcpyAsync", error)
    else:
        monkeypatch.setattr("cupy.RawModule", mock.Mock(side_effect=error))


@pytest.mark.parametrize(
    ("error", "why", "hint"),
    [
        (NO_CUBLAS, "libcublasLt.so.12", r"pip install 'paramserver\[gpu(-cuda13)?\]'"),
        (RuntimeError('Failure finding "libnvrtc.so.12"'), "libnvrtc", r"paramserver\[gpu(-cuda13)?\]"),
        (control.INSUFFICIENT_DRIVER, "cudaErrorInsufficientDriver", "update NVIDIA's driver"),
        (RuntimeError("line\n" * 1000), "RuntimeError: line line", "nvidia-smi"),
        (control.OUT_OF_MEMORY, "cudaErrorMemoryAllocation", "the GPU is free"),
    ],
)
def test_unusable_gpu_is_skipped_or_rejected_with_the_cause(
    error: Exception | int, why: str, hint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The trial computation fails. `auto` falls back to NumPy and records why, while `cupy` raises an error with a
    hint.
    """
    break_gpu(monkeypatch, error)
    device = devices.get("auto")
    assert device.xp is np
    assert why in device.description
    assert "\n" not in device.description
    break_gpu(monkeypatch, error)
    with pytest.raises(InvalidArgument, match=f"device cupy: .*{why}.*{hint}"):
        devices.get("cupy")


def test_link_warns_about_a_broken_gpu_but_not_about_missing_cupy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A missing cuBLAS causes a RuntimeWarning. Without CuPy, the link silently uses NumPy."""
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        break_gpu(monkeypatch, NO_CUBLAS)
        with pytest.warns(RuntimeWarning, match="computing with NumPy, because ImportError: .*libcublasLt"):
            Link(model)
        with warnings.catch_warnings(), monkeypatch.context() as patch:
            warnings.simplefilter("error")
            patch.setitem(__import__("sys").modules, "cupy", None)  # as if it was not installed
            assert Link(model).device.xp is np


@pytest.mark.parametrize(("local", "number"), [("0", 0), ("2", 0), ("5", 1), (None, 0)])
def test_local_rank_selects_the_gpu(local: str | None, number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """With two GPUs, the device is LOCAL_RANK modulo 2. The weights and the script's later arrays are on that GPU."""
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    if local is not None:
        monkeypatch.setenv("LOCAL_RANK", local)
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        assert device.number == number
        assert device.description == f"Software device, GPU {number} of 2"
        model = model_of(client)
        link = Link(model, device)
        gradients = {name: device.xp.asarray(array) for name, array in random_gradients(SHAPES).items()}
        assert {array.device.id for array in gradients.values()} == {number}
        link.push_pull(gradients).result()
        assert {array.device.id for array in link.load().values()} == {number}


def test_gpu_chosen_by_the_script_overrides_local_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    import cupy

    monkeypatch.setenv("LOCAL_RANK", "2")
    cupy.cuda.Device(1).use()
    assert devices.get("cupy").number == 1


def test_array_on_another_gpu_is_rejected_with_a_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    """An array is created on GPU 0 before the link selects GPU 1. The error names the tensor and both devices."""
    monkeypatch.setenv("LOCAL_RANK", "1")
    with client_of(FakeCluster()) as client:
        import cupy

        early = cupy.asarray(random_gradients(SHAPES)["a"])
        link = Link(model_of(client))
        pattern = r"tensor 'a': expected an array on device 1, received one on device 0; .*cupy\.cuda\.Device\(1\)"
        with pytest.raises(InvalidArgument, match=pattern):
            link.put("a", early)
        assert cupy.cuda.Device().id == 1


def test_link_uses_its_gpu_from_another_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """CUDA's current device is per thread. A step on a new thread still loads the weights onto GPU 1."""
    monkeypatch.setenv("LOCAL_RANK", "1")
    with device_of("cupy") as device, client_of(FakeCluster()) as client:
        link = Link(model_of(client), device)
        device_ids: list[int] = []

        def work() -> None:
            link.push_pull({name: device.from_host(array) for name, array in random_gradients(SHAPES).items()}).result()
            device_ids.extend(array.device.id for array in link.load().values())

        thread = threading.Thread(target=work)
        thread.start()
        thread.join()
        assert set(device_ids) == {1}
