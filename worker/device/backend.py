"""The operations of a device that move gradients and weights, as a protocol: NumPy and CUDA implement it.

Beside the user's own computation a device has two queues: `work`, for kernels, and `copies`. Each runs in order. One
waits for the other where a method below says so, and the host waits only in `wait`. Invariant: once `wait` has
returned, the results are those that plain NumPy would have given for the same calls in the same order. Must not know:
servers, steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from paramserver.numerics.codecs import Codec

Array = Any
"""An array of the device."""
Stream = Any
"""The queue of the caller's own kernels."""
HostArray = npt.NDArray[Any]


class TensorGroup(Protocol):
    """Tensors that are copied at once, each with its place in a flat array."""

    def gather(self, arrays: Sequence[Array], flat: Array, factor: float, limit: int, first: Array) -> None:
        """Work: every array (contiguous, of `kernels.KINDS`) to its place, as float32 times `factor`. `first` (1,)
        becomes the least place whose magnitude, as bits, is `limit` or more, where there is one below it. The arrays
        must live until `wait`."""

    def scatter(self, flat: Array, arrays: Sequence[Array]) -> None:
        """Work: the reverse of `gather`, without a factor."""


class Backend(Protocol):
    """Every method may raise DeviceFailed or DeviceOutOfMemory."""

    def zeros(self, elements: int, dtype: Any) -> Array:
        """Memory of the device."""

    def pinned(self, elements: int, dtype: Any) -> HostArray:
        """Zeros in page-locked host memory, which the device can copy from and to without the processor."""

    def group(self, places: Sequence[slice]) -> TensorGroup: ...

    def adopt(self, name: str, value: Any) -> Array:
        """Tensor `name` as a contiguous array on this device; `value` itself if it is one. Raises InvalidArgument."""

    def caller(self) -> Stream:
        """The current stream of the calling thread."""

    def after(self, stream: Stream) -> None:
        """Later work waits for everything that `stream` was given so far."""

    def before(self, stream: Stream) -> None:
        """What `stream` is given from now on waits for the work given so far."""

    def set_bits(self, array: Array) -> None:
        """Work: set every bit of the array."""

    def encode(self, codec: Codec, flat: Array, shorts: Array, start: int, stop: int) -> None:
        """Work: encode elements `start` to `stop` - 1, to the same places in `shorts`."""

    def decode(self, codec: Codec, shorts: Array, flat: Array, start: int, stop: int) -> None:
        """Work: the reverse of `encode`."""

    def download(self, array: Array, host: HostArray, start: int, stop: int) -> None:
        """Copy to `host`, after the work given so far. `host` must be `pinned`, and may be read after `wait`."""

    def upload(self, host: HostArray, array: Array, start: int, stop: int) -> None:
        """Copy from `host`, after the work given so far; later work waits for it. `host` must be `pinned`, and must not
        change until `wait`."""

    def element(self, array: Array, place: int) -> np.float32:
        """Read one value, and wait for it."""

    def wait(self) -> None:
        """Wait until all work and copies given so far are done."""
