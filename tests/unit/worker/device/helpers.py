"""Provides test devices: NumPy and a mock CuPy. If PARAMSERVER_GPU is set, a real GPU replaces the mock."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, NonFinite, TensorSpec
from paramserver.numerics.optimizers import sgd
from paramserver.worker import device as devices
from paramserver.worker.device import dlpack
from tests.unit.worker.device.standin import World, installed

EARLY = {"cupy": (), "early work": (0,), "early copies": (1,)}
"""For each mock variant, the streams that run eagerly. Stream 0 runs kernels and stream 1 runs copies."""
KINDS = ("numpy", "gpu") if os.environ.get("PARAMSERVER_GPU") else ("numpy", *EARLY)
SPIN_CYCLES = 2_000_000
SPIN = """
extern "C" __global__ void spin(long long cycles) {
    long long start = clock64();
    while (clock64() - start < cycles) { }
}
"""
"""A kernel that spins for about a millisecond."""


@contextmanager
def device_of(kind: str, **options: Any) -> Iterator[tuple[devices.Device, World | None]]:
    """Yield the device and the mock's state, which is None for NumPy and for a real GPU."""
    if kind not in EARLY:
        yield devices.get("numpy" if kind == "numpy" else "cupy"), None
        return
    with installed(early=EARLY[kind], **options) as world:
        device = devices.get("cupy")
        world.counts.clear()  # Ignore the trial computation that selected the device.
        yield device, world


def layout_of(shapes: dict[str, tuple[int, ...]], non_finite: NonFinite = NonFinite.REJECT) -> Layout:
    tensors = tuple(TensorSpec(name, shape) for name, shape in shapes.items())
    return Layout(ModelSpec("m", tensors, sgd(0.5), 1, block_bytes=4096, non_finite=non_finite))


def random_gradients(shapes: dict[str, tuple[int, ...]], seed: int = 1) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(seed)
    return {name: rng.standard_normal(shape).astype(np.float32) for name, shape in shapes.items()}


def late(world: World | None, device: devices.Device, values: np.ndarray) -> Any:
    """Return a device array that a pending kernel on the current stream will fill with `values`."""
    cupy = device.xp
    if cupy is np:
        return values.copy()
    if world is None:
        ready, array = cupy.asarray(values), cupy.zeros(values.shape, values.dtype)
        cupy.RawKernel(SPIN, "spin")((1,), (1,), (np.int64(SPIN_CYCLES),))
        array[...] = ready
        return array
    array, kept = cupy.empty(values.shape, values.dtype), values.copy()
    cupy.cuda.get_current_stream().queue.enqueue("backward", lambda: np.copyto(array._a, kept))
    return array


class Capsule:
    """A mock bfloat16 GPU tensor from another library. Its DLPack export raises `refusal`, if one is given."""

    def __init__(self, bits: np.ndarray, rejection: Exception | None = None) -> None:
        self.bits, self.refusal = bits, rejection

    def __dlpack_device__(self) -> tuple[int, int]:
        return 2, 0

    def __dlpack__(self, **options: Any) -> Any:
        if self.refusal is not None:
            raise self.refusal
        capsule = self.bits.__dlpack__()
        dlpack._tensor(capsule).code = dlpack._BFLOAT
        return capsule


class Foreign:
    """A mock GPU array from another library, accessible only through DLPack."""

    def __init__(self, array: Any) -> None:
        self.array = array

    def __dlpack_device__(self) -> tuple[int, int]:
        return 2, 0

    def __dlpack__(self, stream: int | None = None) -> Any:
        assert stream == 1, "the exporter must be asked to synchronize with the current (null) stream"
        return self.array
