"""Copies a gradient from a device to host memory in buckets, while the backward pass is still running.

A bucket is a group of tensors that are adjacent in the model's flat array. When `put` has received all tensors of a
bucket, they are gathered into a flat array on the device, encoded, and copied to the host. `take` waits for all copies.

`put_all` takes all tensors at once, and `add` sums several such gradients on the device. `copy` sends a single tensor,
for a caller that needs each tensor on the host as early as possible.

`take` either returns the complete gradient or raises, so nothing of a step is sent if the device fails. A bucket's
memory is overwritten only after its last copy has finished. The caller's arrays are kept alive until they have been
read.

The host never waits once per tensor, as it would with CuPy's `get()`, because the GPU would then be idle hundreds of
times per step. Page-locking the buffers that the network uses would save one copy. It would also lock the frozen
parameters, and let a pull overwrite weights that a stream still reads.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np

from paramserver.common.listing import listed
from paramserver.errors import DeviceFailed, InvalidArgument
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec, Encoded, Values
from paramserver.numerics.types import FLOAT
from paramserver.worker.device.backend import Array, Backend, HostArray, TensorGroup
from paramserver.worker.device.kernels import LIMITS, NOTHING

BUCKET_BYTES = 4 << 20
"""The bucket size in bytes of float32 data. It is large enough for full copy bandwidth, and small enough that little
remains to be copied after the last tensor is computed.
"""

_SHORT, _PLACE = np.dtype("<u2"), np.dtype("<u8")


@dataclass(frozen=True, slots=True)
class StagedGradient:
    """A complete gradient in host memory, either encoded with the model's codec or as float32.

    `beyond` holds the index and value of the first element that is not finite or that overflows when it is encoded.
    """

    values: Values
    beyond: tuple[int, np.float32] | None


@dataclass(frozen=True, slots=True)
class TensorCopy:
    """One tensor on its way to the host. The flat float32 `values` are valid once `done()` returns true.

    `source` keeps the device array alive until then.
    """

    values: HostArray
    done: Callable[[], bool]
    source: Array


class _Bucket:
    """The tensors that cover elements `start` to `stop` - 1 of the model's flat array.

    `positions` holds the indexes of these tensors in the model, without the frozen ones.
    """

    def __init__(self, start: int, stop: int, positions: tuple[int, ...]) -> None:
        self.start = start
        self.stop = stop
        self.positions = positions
        self.missing = len(positions)
        self.group: TensorGroup | None = None


class Outgoing:
    """Collects the gradients of one model on one device. It is not thread-safe.

    Do not call `take` while its previous result is still being sent.
    """

    def __init__(
        self,
        layout: Layout,
        codec: Codec,
        backend: Backend,
        frozen: Collection[str] = (),
        bucket_bytes: int = BUCKET_BYTES,
    ) -> None:
        """`frozen` names the tensors that have no gradients. Zeros are sent for them."""
        tensors = layout.spec.tensors
        self._layout = layout
        self._codec = codec
        self._backend = backend
        self._shapes = [tensor.shape for tensor in tensors]
        self._positions = {tensor.name: at for at, tensor in enumerate(tensors) if tensor.name not in frozen}
        self._known = {tensor.name for tensor in tensors}
        self._places = [layout.tensor_slice(position) for position in range(len(tensors))]
        self._buckets = self._cut(bucket_bytes // FLOAT.itemsize)
        self._bucket_of = {position: bucket for bucket in self._buckets for position in bucket.positions}
        self._whole: TensorGroup | None = None
        self._flat = backend.zeros(layout.elements, FLOAT)
        self._first, self._first_host = backend.zeros(1, _PLACE), backend.pinned(1, _PLACE)
        plain = codec is Codec.FP32
        self._encoded = self._flat if plain else backend.zeros(layout.elements, _SHORT)
        self._host = backend.pinned(layout.elements, FLOAT if plain else _SHORT)
        self._values: Values = self._host if plain else Encoded(codec, self._host)
        self._arrays: dict[int, Array] = {}
        """The arrays passed to `put` in this step, keyed by the tensor's index in the model."""
        self.factor = 1.0
        """The float32 multiplier for gradients. With loss scaling, it is 1 / scale."""

    def _cut(self, elements: int) -> list[_Bucket]:
        buckets, first = [], 0
        for position in range(len(self._places)):
            start, stop = self._places[first].start, self._places[position].stop
            if stop - start >= elements or position + 1 == len(self._places):
                trained = set(self._positions.values())
                positions = tuple(one for one in range(first, position + 1) if one in trained)
                if positions:
                    buckets.append(_Bucket(start, stop, positions))
                first = position + 1
        return buckets

    @property
    def begun(self) -> bool:
        """Whether `put` has been called in this step."""
        return bool(self._arrays)

    # --- collecting gradients

    def put(self, name: str, gradient: Any) -> None:
        """Add one tensor's gradient, which may have any float type in `kernels.KINDS`.

        The kernels that compute it must already be queued on the calling thread's current stream. Do not modify it
        until `take` returns. Raises InvalidArgument or DeviceFailed, after which you must call `discard`.
        """
        position = self._position(name)
        array = self._array(position, name, gradient)
        if not self._arrays:
            self._backend.set_bits(self._first)
        # Wait now, because the bucket's last tensor may come from another stream or thread.
        self._backend.after(self._backend.caller())
        self._arrays[position] = array
        bucket = self._bucket_of[position]
        bucket.missing -= 1
        if not bucket.missing:
            if bucket.group is None:
                bucket.group = self._backend.group([self._places[one] for one in bucket.positions])
            arrays = [self._arrays[one] for one in bucket.positions]
            bucket.group.gather(arrays, self._flat, self.factor, LIMITS[self._codec], self._first)
            self._send(bucket.start, bucket.stop)

    def put_all(self, gradients: Mapping[str, Any]) -> None:
        """Add the gradients of all tensors, and gather them with one kernel. Raises the same errors as `put`."""
        self._gather_all(gradients, self.factor)
        self._send_buckets()

    def _gather_all(
        self, gradients: Mapping[str, Any], factor: float, *, partial: bool = False, add: bool = False
    ) -> None:
        if self._arrays:
            raise InvalidArgument(
                "all gradients were passed after put() had added some", "use only one of the two ways per step"
            )
        if not isinstance(gradients, Mapping):
            raise InvalidArgument(f"gradients: {type(gradients).__name__}", "expected a mapping of names to arrays")
        arrays: dict[int, Array] = {}
        problems: list[str] = []
        for name, gradient in gradients.items():
            try:
                position = self._position(name)
                arrays[position] = self._array(position, name, gradient)
            except InvalidArgument as error:
                problems.append(str(error))
        if not partial:
            problems += [line for name, line in self._missing(arrays) if name not in gradients]
        _refuse(problems)
        self._backend.set_bits(self._first)
        self._arrays = arrays
        self._backend.after(self._backend.caller())
        if self._whole is None:
            self._whole = self._backend.group([self._places[one] for one in self._positions.values()])
        ordered = [arrays.get(one) for one in self._positions.values()]
        self._whole.gather(ordered, self._flat, factor, LIMITS[self._codec], self._first, add=add)

    def _send_buckets(self) -> None:
        for bucket in self._buckets:
            self._send(bucket.start, bucket.stop)

    def _send(self, start: int, stop: int) -> None:
        if self._encoded is not self._flat:
            self._backend.encode(self._codec, self._flat, self._encoded, start, stop)
        self._backend.download(self._encoded, self._host, start, stop)

    # --- other forms of a gradient. After an error other than InvalidArgument, call `discard`.

    def take_part(self, gradients: Mapping[str, Any], spans: Iterable[slice]) -> StagedGradient:
        """Return a gradient in which the missing tensors are zeros. Only the elements within `spans` are valid."""
        self._gather_all(gradients, self.factor, partial=True)
        for span in spans:
            self._send(span.start, span.stop)
        return self._arrived()

    def add(self, gradients: Mapping[str, Any], weight: float, *, first: bool) -> None:
        """Add `weight * gradients` to the sum on the device, or start a new sum if `first` is true.

        This waits for the kernel, so that the caller may then change or free its arrays on any stream.
        """
        self._gather_all(gradients, weight, add=not first)
        self._backend.wait()
        self._forget()

    @property
    def sum(self) -> Array:
        """The flat float32 array on the device that `add` has computed."""
        return self._flat

    def take_sum(self) -> StagedGradient:
        """Return the sum that `add` has computed."""
        self._send_buckets()
        return self._arrived()

    def copy(self, name: str, gradient: Any) -> TensorCopy:
        """Start to copy one tensor to the host, without waiting. The codec must be float32.

        Later work on the calling thread's current stream may change the array.
        """
        position = self._position(name)
        array, place = self._array(position, name, gradient), self._places[position]
        stream = self._backend.caller()
        self._backend.after(stream)
        self._backend.convert(array, self._flat, place.start)
        self._backend.before(stream)
        self._send(place.start, place.stop)
        return TensorCopy(self._host[place], self._backend.copied(), array)

    def wait(self) -> None:
        """Wait until every `copy` is done."""
        self._backend.wait()

    # --- finishing a step

    def take(self) -> StagedGradient:
        """Wait until the complete gradient is in host memory, and return it. The next `put` starts a new gradient.

        Raises InvalidArgument if tensors are missing. You can still `put` them afterwards. After DeviceFailed, only
        `discard` may be called.
        """
        _refuse([line for _, line in self._missing(self._arrays)])
        return self._arrived()

    def _arrived(self) -> StagedGradient:
        self._backend.download(self._first, self._first_host, 0, 1)
        self._backend.wait()
        first = int(self._first_host[0])
        beyond = None if first == NOTHING else (first, self._backend.element(self._flat, first))
        self._forget()
        return StagedGradient(self._values, beyond)

    def discard(self) -> None:
        """Drop the gradients that were added in this step. Raises DeviceFailed."""
        try:
            self._backend.wait()  # Kernels may still be reading the arrays.
        finally:
            self._forget()

    def abandon(self) -> None:
        """Call `discard`, ignoring device errors."""
        try:
            self.discard()
        except DeviceFailed:
            pass

    @contextmanager
    def abandoned_on_failure(self) -> Iterator[Outgoing]:
        """Call `abandon` after any error other than InvalidArgument, which changes nothing."""
        try:
            yield self
        except InvalidArgument:
            raise
        except BaseException:
            self.abandon()
            raise

    def close(self) -> None:
        """Return the device memory to its pool. Afterwards, only `discard` may be called."""
        self.abandon()
        self._flat = self._encoded = self._first = self._whole = None
        for bucket in self._buckets:
            bucket.group = None

    def _forget(self) -> None:
        self._arrays = {}
        for bucket in self._buckets:
            bucket.missing = len(bucket.positions)

    # --- checks

    def _position(self, name: str) -> int:
        position = self._positions.get(name)
        if position is None:
            if name in self._known:
                raise InvalidArgument(f"tensor {name!r}: expected no gradient, because it is frozen")
            raise InvalidArgument(f"tensor {name!r}: expected a tensor of the model, received an unknown one")
        if position in self._arrays:
            raise InvalidArgument(f"tensor {name!r}: its gradient was passed twice in one step")
        return position

    def _array(self, position: int, name: str, gradient: Any) -> Array:
        array = self._backend.adopt(name, gradient)
        shape = self._shapes[position]
        if array.shape != shape:
            raise InvalidArgument(f"tensor {name!r}: expected shape {shape}, received shape {array.shape}")
        return array

    def _missing(self, positions: Collection[int]) -> list[tuple[str, str]]:
        """Return the name and an error message for each trained tensor that is not in `positions`."""
        if len(positions) == len(self._positions):
            return []
        return [
            (name, f"tensor {name!r}: expected shape {self._shapes[at]}, received nothing")
            for name, at in self._positions.items()
            if at not in positions
        ]


def _refuse(problems: list[str]) -> None:
    if problems:
        raise InvalidArgument(listed(problems))
