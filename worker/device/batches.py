"""Copies many CuPy arrays between GPUs and the host, with one transfer and one wait per batch.

A batch is packed into one temporary array from CuPy's pool. Unlike `outgoing` and `spread`, this accepts arrays of any
type, shape and GPU, and keeps no memory. The number of waits depends on the total size, not on the number of arrays.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from paramserver.worker.device.backend import Array, HostArray
from paramserver.worker.device.caller import is_cupy, on_gpu, reading
from paramserver.worker.device.guard import guarded

BATCH_BYTES = 16 << 20
"""The maximum size of a batch. A larger array is copied alone, without packing."""
ALIGNMENT_BYTES = 16


class _Batch(NamedTuple):
    """`offsets` maps the position of each array in the caller's list to its place in the packed bytes."""

    device: Any
    offsets: dict[int, int]
    size: int


def _batches(arrays: Sequence[Array]) -> Iterator[_Batch]:
    unfilled: dict[int, _Batch] = {}
    for position, array in enumerate(arrays):
        device, size = array.device, -(-array.nbytes // ALIGNMENT_BYTES) * ALIGNMENT_BYTES
        if size > BATCH_BYTES:
            yield _Batch(device, {position: 0}, size)
            continue
        batch = unfilled.get(device.id) or _Batch(device, {}, 0)
        if batch.size + size > BATCH_BYTES:
            yield batch
            batch = _Batch(device, {}, 0)
        batch.offsets[position] = batch.size
        unfilled[device.id] = batch._replace(size=batch.size + size)
    yield from unfilled.values()


def _as_bits(array: Array) -> Array:
    """View an array as integers, because CuPy has no kernels for some float types."""
    return array.view(f"u{array.itemsize}") if array.itemsize <= 8 else array


def copy_all_to_host(arrays: Sequence[Array], what: str) -> list[HostArray]:
    """Copy CuPy arrays to host memory, after the work that the caller has queued. Raises DeviceFailed."""
    copies: dict[int, HostArray] = {}
    for batch in _batches(arrays):
        with reading(batch.device, what) as stream:
            host = _packed([arrays[position] for position in batch.offsets], batch, stream).get()
        for position, offset in batch.offsets.items():
            copies[position] = np.ndarray(arrays[position].shape, arrays[position].dtype, host, offset)
    return [copies[position] for position in range(len(arrays))]


def _packed(arrays: Sequence[Array], batch: _Batch, stream: Any) -> Array:
    import cupy

    if len(arrays) == 1:
        return cupy.ascontiguousarray(_as_bits(arrays[0]))
    packed = cupy.empty(batch.size, np.uint8)
    for array, offset in zip(arrays, batch.offsets.values(), strict=True):
        if array.size:
            dense = cupy.ascontiguousarray(_as_bits(array))
            (packed.data + offset).copy_from_device_async(dense.data, dense.nbytes, stream)
    return packed


def copy_all_to_device(values: Sequence[HostArray], arrays: Sequence[Array], what: str) -> None:
    """Copy host values into CuPy arrays of the same types and shapes, and wait for them. Raises DeviceFailed."""
    for batch in _batches(arrays):
        with guarded(f"copying {what} to a device"), on_gpu(batch.device) as stream:
            _unpack([(values[at], arrays[at], offset) for at, offset in batch.offsets.items()], batch.size, stream)


def _unpack(places: Sequence[tuple[HostArray, Array, int]], size: int, stream: Any) -> None:
    import cupy

    if len(places) == 1 and places[0][1].flags.c_contiguous:
        places[0][1].set(np.asarray(places[0][0], order="C"), stream=stream)
    else:
        host, packed = np.empty(size, np.uint8), cupy.empty(size, np.uint8)
        for values, array, offset in places:
            np.copyto(np.ndarray(array.shape, array.dtype, host, offset), values, casting="no")
        packed.set(host, stream=stream)
        for _, array, offset in places:
            if array.size:
                array[...] = cupy.ndarray(array.shape, array.dtype, packed.data + offset)
    stream.synchronize()


def with_host_arrays(value: Any, what: str, *, depth: int) -> Any:
    """Return `value` with its CuPy arrays replaced by host copies. Raises DeviceFailed.

    This looks into `depth` levels of plain dictionaries, lists and tuples. Other containers are left as they are.
    """
    if "cupy" not in sys.modules:
        return value
    arrays: list[Array] = []
    _replaced(value, arrays.append, depth)
    if not arrays:
        return value
    copies = iter(copy_all_to_host(arrays, what))
    return _replaced(value, lambda _: next(copies), depth)


def _replaced(value: Any, replace: Callable[[Array], Any], depth: int) -> Any:
    if depth and type(value) is dict:
        return {key: _replaced(one, replace, depth - 1) for key, one in value.items()}
    if depth and type(value) in (list, tuple):
        return type(value)(_replaced(one, replace, depth - 1) for one in value)
    return replace(value) if is_cupy(value) else value
