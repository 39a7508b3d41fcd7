"""Selects NumPy or CuPy, and moves gradients and weights between a GPU and host memory.

`get("auto")` selects CuPy if it works on a GPU, and NumPy otherwise. Model code uses `Device.xp` as its array module.
CuPy is imported only when it is requested or a GPU array is passed. This package does not talk to servers.
`worker/api/link.py` connects it to a model.

- `caller` implements the rule for streams and devices, which all other modules follow.
- `backend` defines the device operations. `host` implements them with NumPy, and `cuda` with the code in `kernels`.
- `outgoing` copies gradients to the host. `incoming` and `spread` copy weights to the device.
  `staging` owns their memory, and `batches` copies all other arrays.
- `arrays` and `dlpack` accept the arrays of other frameworks.
- `probe` finds a GPU, `guard` translates CUDA errors, and `installation` chooses the packages that a hint names.
- `scaling` implements loss scaling.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from paramserver.errors import InvalidArgument
from paramserver.worker.device.backend import Backend
from paramserver.worker.device.caller import copy_to_host, is_cupy, on_gpu
from paramserver.worker.device.cuda import Cuda
from paramserver.worker.device.guard import guarded
from paramserver.worker.device.host import HostBackend
from paramserver.worker.device.probe import Gpu, found

Prefer = Literal["auto", "numpy", "cupy"]
CHOICES: tuple[Prefer, ...] = ("auto", "numpy", "cupy")


@dataclass(frozen=True, slots=True)
class Device:
    """A CPU or GPU. `xp` is the numpy or cupy module, `description` names the hardware, and `number` is the CUDA device
    index.
    """

    name: str
    xp: Any
    description: str
    number: int = 0
    problem: str = ""
    """The reason why CuPy was not chosen although it is installed."""

    def backend(self) -> Backend:
        """Create a backend with its own CUDA streams. Raises DeviceFailed."""
        return HostBackend() if self.xp is np else Cuda(self.xp, self.number)

    def guarded(self, what: str) -> AbstractContextManager[None]:
        """Return a context manager that turns out-of-memory and CUDA errors into DeviceOutOfMemory and DeviceFailed.
        `what` describes the operation in the message.
        """
        return guarded(what)

    def wait(self) -> None:
        """Wait until the device has done all its work."""
        if self.xp is not np:
            with guarded("waiting for the device"):
                self.xp.cuda.Device(self.number).synchronize()

    def free(self) -> None:
        """Free the unused memory that CuPy caches in its memory pools."""
        if self.xp is not np:
            with guarded("freeing memory"):
                self.xp.get_default_memory_pool().free_all_blocks()
                self.xp.get_default_pinned_memory_pool().free_all_blocks()

    def from_host(self, array: npt.NDArray[Any]) -> Any:
        """Copy a host array to the device. With NumPy, return the array itself."""
        if self.xp is np:
            return array
        with on_gpu(self.xp.cuda.Device(self.number)):
            return self.xp.asarray(array)

    def to_host(self, array: Any, out: npt.NDArray[Any] | None = None) -> npt.NDArray[Any]:
        """Wait for the device and return the values as a host array, which is `out` if that is given."""
        host = copy_to_host(array, "an array") if is_cupy(array) else np.asarray(array)
        if out is None:
            return host
        np.copyto(out, host, casting="no")
        return out


def get(prefer: str = "auto") -> Device:
    """Return the device to compute on.

    "auto" falls back to NumPy if CuPy cannot use a GPU, and `Device.problem` then gives the reason. Raises
    InvalidArgument for a name that is not in CHOICES, or for "cupy" without a working GPU.
    """
    if prefer not in CHOICES:
        raise InvalidArgument(f"device {prefer!r}", f"expected one of {', '.join(CHOICES)}")
    if prefer == "numpy":
        return Device("numpy", np, "CPU")
    gpu = found()
    if isinstance(gpu, Gpu):
        return Device("cupy", gpu.cupy, gpu.name, gpu.number)
    if prefer == "cupy":
        raise InvalidArgument(f"device cupy: {gpu.why}", f"{gpu.hint}; or use --device numpy")
    # Report a problem only if CuPy is installed. Without CuPy, the user expects NumPy anyway.
    problem = f"{gpu.why}; {gpu.hint}" if gpu.installed else ""
    return Device("numpy", np, f"CPU, because no GPU is usable: {problem}" if problem else "CPU", problem=problem)


def of_number(number: int) -> Device:
    """Return the CUDA device with this index. CuPy must be installed."""
    import cupy

    return Device("cupy", cupy, "", number)
