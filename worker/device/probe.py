"""Finds the GPU for this process, and checks that it works.

Importing CuPy succeeds even if the driver is too old, the CUDA libraries are missing, or kernels cannot be compiled.
These errors appear only with the first computation. The probe therefore runs one of our kernels, a matrix product
(cuBLAS), and an addition (a kernel that CuPy generates).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from paramserver.worker.device import kernels
from paramserver.worker.device.guard import in_a_line, libraries_hint, repair
from paramserver.worker.device.installation import install_hint
from paramserver.worker.environment import local_rank_from_environment

ONE = 0x3F80
"""The bfloat16 bit pattern of 1.0."""


@dataclass(frozen=True, slots=True)
class Gpu:
    cupy: Any
    number: int
    name: str


@dataclass(frozen=True, slots=True)
class NoGpu:
    """The reason why no GPU is usable. If `installed` is true, CuPy is present, so the user probably expects a GPU."""

    why: str
    hint: str
    installed: bool


def found() -> Gpu | NoGpu:
    """Find a working GPU and make it the calling thread's current device. This never raises."""
    try:
        import cupy
    except ModuleNotFoundError as error:
        return NoGpu(str(error), install_hint(), error.name != "cupy")
    except Exception as error:  # A broken installation can raise any exception.
        return NoGpu(in_a_line(error), repair(error) or libraries_hint(), True)
    try:
        count = cupy.cuda.runtime.getDeviceCount()
        if count < 1:
            return NoGpu("CuPy sees no GPU", "check nvidia-smi and CUDA_VISIBLE_DEVICES", True)
        number = _number(cupy, count)
        name = cupy.cuda.runtime.getDeviceProperties(number)["name"]
        _try(cupy)
    except Exception as error:
        return NoGpu(in_a_line(error), repair(error) or "check with nvidia-smi that the GPU is free and healthy", True)
    name = name.decode() if isinstance(name, bytes) else str(name)
    return Gpu(cupy, number, name if count == 1 else f"{name}, GPU {number} of {count}")


def _number(cupy: Any, count: int) -> int:
    """Return the index of the device to use.

    If the current device is 0, select the device by the local rank instead, as is usual with torchrun.
    """
    number = int(cupy.cuda.Device().id)
    local = local_rank_from_environment()
    if number == 0 and local is not None:
        number = local % count
        cupy.cuda.Device(number).use()
    return number


def _try(cupy: Any) -> None:
    """Run the test computations. CuPy's errors propagate."""
    shorts, flat = cupy.asarray(np.full(4, ONE, np.uint16)), cupy.empty(4, np.float32)
    decode = cupy.RawModule(code=kernels.SOURCE).get_function("decode_bf16")
    decode((1,), (kernels.THREADS,), (shorts, flat, np.uint64(0), np.uint64(4)))
    ones = flat.reshape(2, 2)
    made = (ones @ ones + ones).get()
    if not np.array_equal(made, np.full((2, 2), 3, np.float32)):
        raise ArithmeticError(f"the GPU computed 1 * 1 + 1 * 1 + 1 as {made.tolist()}")
