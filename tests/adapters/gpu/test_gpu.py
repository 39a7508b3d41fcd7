"""Tests for the CuPy path: exact results, out-of-memory errors, kernel faults and training."""

from __future__ import annotations

import functools
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from benchmarks.gpu import checks
from paramserver import errors
from paramserver.numerics.codecs import Codec
from paramserver.numerics.optimizers import Sgd, sgd
from paramserver.worker import device as devices
from paramserver.worker.api.client.client import connect
from paramserver.worker.api.link import Link
from paramserver.worker.bundled.training import train as loop
from paramserver.worker.bundled.training.config import TrainConfig
from paramserver.worker.bundled.training.train import train
from paramserver.worker.device.guard import _COMPILER, _MODULES, _OF_CUDA
from tests.unit.worker import fake
from tests.unit.worker.device.helpers import SPIN, SPIN_CYCLES
from tests.unit.worker.fake import FakeCluster, FakeNetwork
from tests.unit.worker.helpers import BLOCKS, SHAPES, applied_once, client_of, gradients, model_of

pytestmark = pytest.mark.cupy

ROOT = Path(__file__).parents[3]
STEPS = 200


def test_results_are_bit_identical_to_numpy() -> None:
    assert [row["check"] for row in checks.all_of(devices.get("cupy")) if not row["equal"]] == []


def test_host_memory_is_page_locked_and_copies_do_not_wait_for_the_null_stream() -> None:
    """A download into page-locked memory completes while a long kernel is still running on the null stream."""
    import cupy

    device = devices.get("cupy")
    backend: Any = device.backend()
    pinned = backend.pinned(1 << 20, np.float32)
    attributes = cupy.cuda.runtime.pointerGetAttributes(pinned.ctypes.data)
    assert attributes.type == 1  # cudaMemoryTypeHost
    # Allocate and compile first, because CUDA may synchronize the device for both. The backend uses non-blocking
    # streams, so they must not wait for the 400 ms kernel.
    spin = cupy.RawKernel(SPIN, "spin")
    spin((1,), (1,), (np.int64(1),))
    array = backend.zeros(1 << 20, np.float32)
    backend.download(array, pinned, 0, 1 << 20)
    cupy.cuda.Device().synchronize()
    spin((1,), (1,), (np.int64(400 * SPIN_CYCLES),))
    backend.download(array, pinned, 0, 1 << 20)
    backend.wait()
    assert not cupy.cuda.Stream.null.done


def test_the_errors_that_are_recognized_by_name_exist() -> None:
    from cupy import cuda

    modules = (cuda.runtime, cuda.driver, cuda.compiler, cuda.nvrtc)
    for name in _OF_CUDA | _COMPILER:
        (error, *_) = (getattr(module, name) for module in modules if hasattr(module, name))
        assert error.__module__.split(".")[0] in _MODULES


def test_the_automatic_choice_is_the_gpu() -> None:
    device = devices.get("auto")
    assert device.name == "cupy", device.problem


def test_pull_into_strided_arrays_is_stream_ordered_and_keeps_denormals() -> None:
    """A copy that is queued before the pull sees the old values. The pulled denormals are not flushed to zero."""
    import cupy

    denormal = {name: np.full(shape, 1e-40, np.float32) for name, shape in SHAPES.items()}
    with client_of(FakeCluster()) as client:
        model = client.model("denormal", SHAPES, optimizer=sgd(0.5), rank=0, initial=denormal)
        with cupy.cuda.Stream(non_blocking=True) as stream:
            out = {name: cupy.zeros((*shape, 2), np.float64)[..., 0] for name, shape in SHAPES.items()}
            spin = cupy.RawKernel(SPIN, "spin")
            spin((1,), (1,), (np.int64(1),))
            old = {name: array.copy() for name, array in out.items()}  # Compile the copy kernel.
            spin((1,), (1,), (np.int64(200 * SPIN_CYCLES),))
            old = {name: array.copy() for name, array in out.items()}
            got = model.pull(out=out)
            stream.synchronize()
        for name, array in out.items():
            assert not old[name].get().any()
            assert array.get().tobytes() == got[name].astype(np.float64).tobytes()


def test_step_can_be_retried_after_out_of_memory() -> None:
    """An allocation exceeds CuPy's pool limit and raises a retryable error. The retried step is applied once."""
    import cupy

    cluster = FakeCluster()
    device = devices.get("cupy")
    with client_of(cluster) as client:
        model = model_of(client, codec="bf16")
        link = Link(model, device)
        link.pull()
        pool = cupy.get_default_memory_pool()
        pool.free_all_blocks()
        pool.set_limit(size=pool.total_bytes() + (1 << 20))
        try:
            with pytest.raises(errors.DeviceOutOfMemory) as caught:
                with device.guarded("computing a gradient"):
                    cupy.zeros(64 << 20, np.uint8)
            assert caught.value.retryable
        finally:
            pool.set_limit(size=0)
        link.discard()
        assert len(cluster.frames) == BLOCKS
        on_device = {name: device.from_host(array) for name, array in gradients(0).items()}
        link.push_pull(on_device, step=0).result()
    assert applied_once(cluster, 1)


KERNEL_FAULT_SCRIPT = """
import cupy, numpy as np
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import BLOCKS, SHAPES, client_of, gradients, model_of
from paramserver.worker import device as devices
from paramserver import errors
from paramserver.worker.api.link import Link

device, cluster = devices.get("cupy"), FakeCluster()
with client_of(cluster) as client:
    model = model_of(client)
    link = Link(model, device)
    link.pull()
    on_device = {name: device.from_host(array) for name, array in gradients(0).items()}
    wild = cupy.RawKernel('extern "C" __global__ void wild(float *p) { p[1ull << 50] = 1; }', "wild")
    wild((1,), (1,), (on_device["a"],))
    try:
        link.push_pull(on_device)
    except errors.DeviceFailed as error:
        assert not isinstance(error, errors.DeviceOutOfMemory), error
        assert (len(cluster.frames), model.step) == (BLOCKS, 0)
        print("DeviceFailed:", error, flush=True)
import os
os._exit(0)  # Skip CUDA's teardown.
"""


def test_kernel_fault_sends_no_part_of_the_step() -> None:
    """After an illegal memory access, the push raises `DeviceFailed` and sends nothing.

    The test uses a subprocess, because the fault makes the CUDA context unusable.
    """
    result = subprocess.run([sys.executable, "-c", KERNEL_FAULT_SCRIPT], cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert "DeviceFailed: " in result.stdout, result.stderr


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("precision", ["fp32", "mixed"])
def test_the_cnn_learns_on_the_device(precision: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The bundled CNN exceeds 80% accuracy after 200 steps against a mock cluster."""
    cluster = FakeCluster()

    def on_fake(servers: str, **options: Any) -> Any:
        network: Any = functools.partial(FakeNetwork, cluster)
        return connect(list(cluster.addresses.values()), network=network, **options)

    monkeypatch.setattr(fake, "LEARNING_RATE", np.float32(0.1))  # The mock ignores the requested rate.
    monkeypatch.setattr(loop, "connect", on_fake)
    monkeypatch.setattr(loop, "keep_memory", lambda: "")
    config = TrainConfig(
        servers="127.0.0.1:1",
        session_file=tmp_path / "session",
        device="cupy",
        network="cnn",
        precision=precision,
        codec=Codec.BF16,
        optimizer=Sgd(0.1),
        steps=STEPS,
    )
    assert train(config).accuracy > 0.8
