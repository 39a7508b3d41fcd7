"""Implements the `Backend` protocol for a CUDA device with CuPy.

The backend has two streams: `work` for kernels and `copies` for transfers. Both are non-blocking, so they run
concurrently with the caller's streams, including the default stream. Memory from `zeros` is allocated on `work` and
used only on these two streams, so CuPy's pool cannot reuse it too early.

Every call selects its device first, because it may come from any thread.
"""

from __future__ import annotations

import _thread
import ctypes
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.numerics.codecs import Codec
from paramserver.worker.device import kernels
from paramserver.worker.device.arrays import array_of, cupy_of, floats_of, on_cuda
from paramserver.worker.device.backend import Array, HostArray, Stream
from paramserver.worker.device.caller import Caller, current_stream, has_context, on_gpu, order
from paramserver.worker.device.guard import guarded
from paramserver.worker.errors import InvalidArgument

_ENCODE = {Codec.BF16: "encode_bf16", Codec.FP16: "encode_fp16"}
_DECODE = {Codec.BF16: "decode_bf16", Codec.FP16: "decode_fp16"}


class Cuda:
    def __init__(self, cupy: Any, number: int) -> None:
        """`cupy` is the CuPy module, and `number` is the device index."""
        self._cupy = cupy
        self._device = cupy.cuda.Device(number)
        with self._doing("preparing the device"):
            self.work = cupy.cuda.Stream(non_blocking=True)
            self.copies = cupy.cuda.Stream(non_blocking=True)
            # The kernels are compiled on first use. Later processes find them in CuPy's disk cache.
            module = cupy.RawModule(code=kernels.SOURCE)
            self._kernels = {name: module.get_function(name) for name in kernels.NAMES}

    # --- memory

    def zeros(self, elements: int, dtype: Any) -> Array:
        with self._doing(f"memory for {elements} elements", self.work):
            return self._cupy.zeros(elements, dtype)

    def pinned(self, elements: int, dtype: Any) -> HostArray:
        cuda, size = self._cupy.cuda, elements * np.dtype(dtype).itemsize
        with self._doing(f"page-locked memory for {elements} elements"):
            # Bypass CuPy's pool, which rounds sizes up to a power of two and never frees the memory.
            memory = cuda.PinnedMemory(size, cuda.runtime.hostAllocPortable)
        # Only the finalizer owns the memory, so that it decides when and on which thread the memory is freed.
        buffer = (ctypes.c_char * size).from_address(memory.ptr)
        weakref.finalize(buffer, _release, self._device, [memory], (self.work, self.copies)).atexit = False
        array: HostArray = np.ndarray(elements, dtype, buffer=buffer)
        array.fill(0)
        return array

    def constant(self, values: npt.NDArray[Any]) -> Array:
        """Copy values to the device for use by later kernels."""
        with self._doing("tables", self.work):
            return self._cupy.asarray(values)

    def group(self, places: Sequence[slice]) -> CudaGroup:
        return CudaGroup(self, places)

    def adopt(self, name: str, value: Any) -> Array:
        cupy = self._cupy
        with self._doing(f"taking tensor {name!r}"):
            if isinstance(value, cupy.ndarray) or on_cuda(value):
                value = cupy_of(name, value)
            else:
                value = cupy.asarray(floats_of(name, array_of(name, value)))
            if value.device.id != self._device.id:
                raise InvalidArgument(
                    f"tensor {name!r}: expected an array on device {self._device.id}, received one on "
                    f"device {value.device.id}",
                    f"create the array inside `with cupy.cuda.Device({self._device.id}):`, or the Link inside "
                    f"`with cupy.cuda.Device({value.device.id}):`",
                )
            return cupy.ascontiguousarray(value).reshape(value.shape)  # ascontiguousarray turns a 0-d array into 1-d.

    def element(self, array: Array, place: int) -> np.float32:
        with self._doing("reading an element", self.work):
            value: np.float32 = array[place : place + 1].get(stream=self.work)[0]
            return value

    # --- stream synchronization

    def caller(self) -> Stream:
        return current_stream(self._device.id)

    def after(self, stream: Stream) -> None:
        with self._doing("waiting for a stream"):
            order(stream, self.work)

    def before(self, stream: Stream) -> None:
        with self._doing("having a stream wait"):
            order(self.work, stream)

    def wait(self) -> None:
        with self._doing("waiting for copies and kernels"):
            for stream in (self.work, self.copies):
                self.mark(stream).synchronize()

    def mark(self, stream: Stream) -> Any:
        """Record an event on `stream` and return it. A thread that waits for this event sleeps instead of spinning."""
        event = self._cupy.cuda.Event(block=True, disable_timing=True)
        event.record(stream)
        return event

    # --- kernels

    def set_bits(self, array: Array) -> None:
        with self._doing("clearing"):
            array.data.memset_async(0xFF, array.nbytes, self.work)

    def encode(self, codec: Codec, flat: Array, shorts: Array, start: int, stop: int) -> None:
        self._code(_ENCODE[codec], flat, shorts, start, stop)

    def decode(self, codec: Codec, shorts: Array, flat: Array, start: int, stop: int) -> None:
        self._code(_DECODE[codec], shorts, flat, start, stop)

    def _code(self, name: str, source: Array, target: Array, start: int, stop: int) -> None:
        arguments = (source, target, np.uint64(start), np.uint64(stop))
        self.launch(name, kernels.blocks(start, stop), arguments)

    def launch(self, name: str, blocks: int, arguments: tuple[Any, ...]) -> None:
        if blocks:
            with self._doing(name, self.work):
                self._kernels[name]((blocks,), (kernels.THREADS,), arguments)

    # --- copies

    def download(self, array: Array, host: HostArray, start: int, stop: int) -> None:
        if start == stop:
            return
        with self._doing("copying to the host"):
            order(self.work, self.copies)
            array[start:stop].get(stream=self.copies, out=host[start:stop], blocking=False)

    def upload(self, host: HostArray, array: Array, start: int, stop: int) -> None:
        if start == stop:
            return
        with self._doing("copying to the device"):
            order(self.work, self.copies)
            array[start:stop].set(host[start:stop], stream=self.copies)
            order(self.copies, self.work)

    def table(self, host: HostArray, array: Array) -> Any:
        """Upload `host` into `array` on the work stream. Use this for a small array that the next kernel needs.

        Return an event that marks the end of the upload. After that event, `host` may be overwritten.
        """
        with self._doing("copying a table"):
            array.set(host, stream=self.work)
            return self.mark(self.work)

    @contextmanager
    def _doing(self, what: str, stream: Stream = None) -> Iterator[None]:
        with guarded(what), on_gpu(self._device, stream):
            yield


def _release(device: Any, memory: list[Any], streams: Sequence[Stream]) -> None:
    """Free page-locked memory after the queued copies that may still use it. Any thread may collect the garbage."""

    def free() -> None:
        with suppress(Exception), on_gpu(device):  # The next call to the device raises the error.
            for stream in streams:
                stream.synchronize()
            memory.clear()

    if has_context():
        free()
    else:
        # This thread would get a context on GPU 0. `threading` takes locks that the interrupted code may hold.
        _thread.start_new_thread(Caller().run, (free,))


class CudaGroup:
    """Implements `TensorGroup`. The kernels find the tensors through a table of addresses and types.

    That table is built in host memory and then uploaded. The host copy is overwritten only after the previous upload
    has finished.
    """

    def __init__(self, cuda: Cuda, places: Sequence[slice]) -> None:
        self._cuda = cuda
        offsets = np.array([place.start for place in places], np.uint64)
        sizes = np.array([place.stop - place.start for place in places], np.uint64)
        of, start = kernels.pieces([int(size) for size in sizes])
        self._pieces = len(of)
        self._fixed = tuple(cuda.constant(values) for values in (offsets, sizes, of, start))
        self._host = cuda.pinned(len(sizes), np.uint64), cuda.pinned(len(sizes), np.int32)
        self._table = cuda.zeros(len(sizes), np.uint64), cuda.zeros(len(sizes), np.int32)
        self._read: list[Any] = []

    def gather(self, arrays: Sequence[Array], flat: Array, factor: float, limit: int, first: Array) -> None:
        arguments = (flat, np.float32(factor), np.uint32(limit), first)
        self._cuda.launch("gather", self._pieces, (*self._tables(arrays), *self._fixed, *arguments))

    def scatter(self, flat: Array, arrays: Sequence[Array]) -> None:
        self._cuda.launch("scatter", self._pieces, (*self._tables(arrays), *self._fixed, flat))

    def _tables(self, arrays: Sequence[Array]) -> tuple[Array, Array]:
        count = len(arrays)
        addresses = np.fromiter((array.data.ptr for array in arrays), np.uint64, count)
        kinds = np.fromiter((kernels.KINDS[array.dtype] for array in arrays), np.int32, count)
        # Memory pools usually return the same addresses in every step, so the table rarely needs a new upload.
        at, of = self._host
        if not self._read or not (np.array_equal(at, addresses) and np.array_equal(of, kinds)):
            for event in self._read:
                event.synchronize()
            at[:], of[:] = addresses, kinds
            self._read = [self._cuda.table(host, array) for host, array in zip(self._host, self._table, strict=True)]
        return self._table
