"""The array namespace, NumPy or CuPy, and what moves gradients and weights between it and host memory.

`get("auto")` takes CuPy where it computes on a GPU, NumPy otherwise. Model code is written against
`Device.xp`; host memory is NumPy. CuPy is imported only when it is asked for, or given. Must not know: servers, and
handles of models, which `worker/api/link.py` ties to a device.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from paramserver.worker.device.backend import Backend
from paramserver.worker.device.cuda import Cuda
from paramserver.worker.device.guard import guarded
from paramserver.worker.device.host import HostBackend
from paramserver.worker.device.probe import Gpu, found
from paramserver.worker.errors import InvalidArgument

Prefer = Literal["auto", "numpy", "cupy"]
CHOICES: tuple[Prefer, ...] = ("auto", "numpy", "cupy")


@dataclass(frozen=True, slots=True)
class Device:
    """`xp` is numpy or cupy. `description` names the hardware, for people; `number` is CuPy's."""

    name: str
    xp: Any
    description: str
    number: int = 0
    problem: str = ""
    """Why CuPy was not chosen although it is installed."""

    def backend(self) -> Backend:
        """A new one, with streams of its own. Raises DeviceFailed."""
        return HostBackend() if self.xp is np else Cuda(self.xp, self.number)

    def guarded(self, what: str) -> AbstractContextManager[None]:
        """What the library raises in it for lack of memory or a CUDA error is DeviceOutOfMemory or DeviceFailed;
        `what` is being done."""
        return guarded(what)

    def wait(self) -> None:
        """Wait until the device has done all its work."""
        if self.xp is not np:
            with guarded("waiting for the device"):
                self.xp.cuda.Device(self.number).synchronize()

    def free(self) -> None:
        """Free memory that the library keeps for later use."""
        if self.xp is not np:
            with guarded("freeing memory"):
                self.xp.get_default_memory_pool().free_all_blocks()
                self.xp.get_default_pinned_memory_pool().free_all_blocks()

    def from_host(self, array: npt.NDArray[Any]) -> Any:
        """The same values on the device; NumPy: the array itself, not a copy."""
        if self.xp is np:
            return array
        with self.xp.cuda.Device(self.number):
            return self.xp.asarray(array)

    def to_host(self, array: Any, out: npt.NDArray[Any] | None = None) -> npt.NDArray[Any]:
        """A host array with the values, or `out` filled with them. Waits for the device."""
        if self.xp is not np:
            with self.xp.cuda.Device(self.number):
                host: npt.NDArray[Any] = self.xp.asnumpy(array)
        else:
            host = np.asarray(array)
        if out is None:
            return host
        np.copyto(out, host, casting="no")
        return out


def get(prefer: str = "auto") -> Device:
    """A GPU where CuPy computes on one; otherwise "auto" gives NumPy, and `Device.problem` says why. Raises
    InvalidArgument for a name outside CHOICES, or for "cupy" where that computes nothing."""
    if prefer not in CHOICES:
        raise InvalidArgument(f"device {prefer!r}", f"expected one of {', '.join(CHOICES)}")
    if prefer == "numpy":
        return Device("numpy", np, "CPU")
    gpu = found()
    if isinstance(gpu, Gpu):
        return Device("cupy", gpu.cupy, gpu.name, gpu.number)
    if prefer == "cupy":
        raise InvalidArgument(f"device cupy: {gpu.why}", f"{gpu.hint}; or use --device numpy")
    # If CuPy was never installed, NumPy is what the user expects.
    problem = f"{gpu.why}; {gpu.hint}" if gpu.installed else ""
    return Device("numpy", np, f"CPU, for {problem}" if problem else "CPU", problem=problem)


def of_number(number: int) -> Device:
    """CuPy's device of that number. CuPy must be installed, as it is if one of its arrays is there."""
    import cupy

    return Device("cupy", cupy, "", number)
