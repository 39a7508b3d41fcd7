"""Provides test devices, and arrays whose values are still being computed. `tests/gpu.py` explains the marks."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import pytest

from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, NonFinite, TensorSpec
from paramserver.numerics.optimizers import sgd
from paramserver.worker import device as devices
from paramserver.worker.device import dlpack
from tests.gpu import SOFTWARE_DEVICE
from tests.softgpu import control

GPU_KINDS = (
    pytest.param("cupy", marks=pytest.mark.cupy),
    pytest.param("eager", marks=[pytest.mark.cupy, pytest.mark.softgpu]),
)
"""The software device runs work as late as possible, or at once if it is eager. Both expose missing waits."""
KINDS = ("numpy", *GPU_KINDS)
SPIN_CYCLES = 2_000_000
SPIN = """
extern "C" __global__ void spin(long long cycles) {
    long long start = clock64();
    while (clock64() - start < cycles) { }
}
"""
"""A kernel that spins for about a millisecond."""


@contextmanager
def device_of(kind: str) -> Iterator[devices.Device]:
    """Yield a device. The software device then counts from zero, and recovers from any error at the end."""
    device = devices.get("numpy" if kind == "numpy" else "cupy")
    if not counted(device):
        yield device
        return
    control.set_eager(kind == "eager")
    control.clear_counts()  # Ignore the trial computation that selected the device.
    try:
        yield device
    finally:
        control.settle()


def counted(device: devices.Device) -> bool:
    """Return whether `control.count` observes this device."""
    return SOFTWARE_DEVICE and device.xp is not np


@contextmanager
def failing_allocations(numbers: Collection[int]) -> Iterator[None]:
    """Make these allocations of the calling thread run out of memory, counting from 0.

    An error of the device would not do, because CuPy's pool rarely asks the device, and then retries.
    """
    import cupy

    counter = itertools.count()

    def allocate(size: int) -> Any:
        if next(counter) in numbers:
            raise cupy.cuda.memory.OutOfMemoryError(size, 0)
        return cupy.get_default_memory_pool().malloc(size)

    with cupy.cuda.using_allocator(allocate):
        yield


def layout_of(shapes: dict[str, tuple[int, ...]], non_finite: NonFinite = NonFinite.REJECT) -> Layout:
    tensors = tuple(TensorSpec(name, shape) for name, shape in shapes.items())
    return Layout(ModelSpec("m", tensors, sgd(0.5), 1, block_bytes=4096, non_finite=non_finite))


def random_gradients(shapes: dict[str, tuple[int, ...]], seed: int = 1) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(seed)
    return {name: rng.standard_normal(shape).astype(np.float32) for name, shape in shapes.items()}


@functools.cache
def _spinning(cupy: Any, name: str) -> Any:
    return cupy.RawKernel(SPIN.replace("spin", name), name)


def keep_busy(cupy: Any, name: str = "spin") -> None:
    """Delay later work on the current stream with a kernel of this name."""
    _spinning(cupy, name)((1,), (1,), (np.int64(SPIN_CYCLES),))


def pending(cupy: Any, values: np.ndarray) -> Any:
    """Return a CuPy array that queued work on the current stream will fill with `values`."""
    ready, array = cupy.asarray(values, order="C"), cupy.zeros(values.shape, values.dtype)
    keep_busy(cupy)
    array.data.copy_from_device_async(ready.data, ready.nbytes)
    return array


def late(device: devices.Device, values: np.ndarray) -> Any:
    """Return an array on the device whose values, on a GPU, are still pending."""
    return values.copy() if device.xp is np else pending(device.xp, values)


class Foreign:
    """A GPU array of another library, which computes on the stream that was current at its creation.

    It is accessible only through DLPack. With `bfloat16`, the array holds raw bits. Its export raises `rejection`, if
    one is given.
    """

    def __init__(self, array: Any, *, bfloat16: bool = False, rejection: Exception | None = None) -> None:
        import cupy

        self._array, self._bfloat16, self._rejection = array, bfloat16, rejection
        self._stream = cupy.cuda.get_current_stream(array.device.id)

    def __dlpack_device__(self) -> tuple[int, int]:
        return 2, self._array.device.id

    def __dlpack__(self, *, stream: int, **options: Any) -> Any:
        import cupy

        if self._rejection is not None:
            raise self._rejection
        if stream == cupy.cuda.Stream.ptds.ptr:  # as PyTorch does
            raise BufferError("per-thread default stream is not supported.")
        computed = self._stream.record()
        cupy.cuda.runtime.streamWaitEvent(stream, computed.ptr)
        capsule = self._array.__dlpack__(stream=-1, **options)
        if self._bfloat16:
            dlpack._tensor(capsule).code = dlpack._BFLOAT
        return capsule
