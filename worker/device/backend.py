"""Defines the device operations that move gradients and weights. `host.py` and `cuda.py` implement them.

A backend has two streams in addition to the caller's: the work stream runs kernels, and the copy stream runs transfers.
Each stream runs in order. The streams wait for each other only where a method documents it.

After `wait` returns, the results equal what plain NumPy would produce for the same calls in the same order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from paramserver.numerics.codecs import Codec

Array = Any
"""An array in device memory."""
Stream = Any
"""The stream on which the caller runs its own kernels."""
HostArray = npt.NDArray[Any]


class TensorGroup(Protocol):
    """Tensors that one kernel copies together. Each has a fixed slice of a flat array."""

    def gather(
        self, arrays: Sequence[Array | None], flat: Array, factor: float, limit: int, first: Array, *, add: bool = False
    ) -> None:
        """Queue a kernel that converts each array to float32, multiplies it by `factor`, and writes it into `flat`.

        The arrays must be contiguous, have a type in `kernels.KINDS`, and stay alive until `wait`. None stands for
        zeros. With `add`, the kernel adds each rounded product to the element of `flat`.

        The kernel also finds the first element that overflows. An element overflows if its magnitude is at least
        `limit`, which is given as a float32 bit pattern. The kernel sets `first[0]` to that element's index within
        `flat`, unless `first[0]` already holds a lower index.
        """

    def scatter(self, flat: Array, arrays: Sequence[Array]) -> None:
        """Queue a kernel that copies each tensor's slice of `flat` into its array."""


class Backend(Protocol):
    """The operations of one device. Every method may raise DeviceFailed or DeviceOutOfMemory."""

    def zeros(self, elements: int, dtype: Any) -> Array:
        """Allocate a zeroed array in device memory."""

    def pinned(self, elements: int, dtype: Any) -> HostArray:
        """Allocate a zeroed array in page-locked host memory, which the device can access by DMA."""

    def group(self, places: Sequence[slice]) -> TensorGroup: ...

    def adopt(self, name: str, value: Any) -> Array:
        """Return `value` as a contiguous array on this device, copying only if necessary. Raises InvalidArgument."""

    def caller(self) -> Stream:
        """Return the current stream of the calling thread."""

    def after(self, stream: Stream) -> None:
        """Make the work stream wait for everything that is already queued on `stream`."""

    def before(self, stream: Stream) -> None:
        """Make `stream` wait for everything that is already queued on the work stream."""

    def set_bits(self, array: Array) -> None:
        """Queue an operation that sets every bit of the array to 1."""

    def convert(self, array: Array, flat: Array, start: int) -> None:
        """Queue a kernel that writes an array, as `gather` accepts it, into `flat[start:]` as float32."""

    def encode(self, codec: Codec, flat: Array, shorts: Array, start: int, stop: int) -> None:
        """Queue a kernel that encodes `flat[start:stop]` as 16-bit floats into `shorts[start:stop]`."""

    def decode(self, codec: Codec, shorts: Array, flat: Array, start: int, stop: int) -> None:
        """Queue a kernel that decodes `shorts[start:stop]` into `flat[start:stop]`."""

    def download(self, array: Array, host: HostArray, start: int, stop: int) -> None:
        """Queue a copy to `host` that runs after all queued kernels.

        `host` must come from `pinned`. Its contents are valid after `wait`.
        """

    def upload(self, host: HostArray, array: Array, start: int, stop: int) -> None:
        """Queue a copy from `host` that runs after all queued kernels and before later ones. `host` must come from
        `pinned`, and must not change until `wait` returns.
        """

    def copied(self) -> Callable[[], bool]:
        """Return a function that reports, without blocking, whether the copies queued until now have finished."""

    def element(self, array: Array, place: int) -> np.float32:
        """Read one element, blocking until it is available."""

    def wait(self) -> None:
        """Block until all queued kernels and copies have finished."""

    def close(self) -> None:
        """Unlock the memory of all arrays from `pinned`. They keep their values.

        This may wait for the whole device, and never raises.
        """
