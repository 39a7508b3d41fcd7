"""Implements the `Backend` protocol for a CUDA device with CuPy.

The backend has two streams: `work` for kernels and `copies` for transfers. Both are non-blocking, so they run
concurrently with the caller's streams, including the default stream. Memory from `zeros` is allocated on `work` and
used only on these two streams, so CuPy's pool cannot reuse it too early.

Every call selects its device first, because it may come from any thread.
"""

from __future__ import annotations

import _thread
import ctypes
import mmap
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.errors import InvalidArgument
from paramserver.numerics.codecs import Codec
from paramserver.worker.device import kernels
from paramserver.worker.device.arrays import array_of, cupy_of, floats_of, on_cuda
from paramserver.worker.device.backend import Array, HostArray, Stream
from paramserver.worker.device.caller import Caller, current_stream, has_context, on_gpu, order
from paramserver.worker.device.guard import guarded

_ENCODE = {Codec.BF16: "encode_bf16", Codec.FP16: "encode_fp16"}
_DECODE = {Codec.BF16: "decode_bf16", Codec.FP16: "decode_fp16"}
_PORTABLE = 1
"""The flag cudaHostRegisterPortable, which locks memory for all devices."""
_CANNOT_REGISTER = (800, 801)
"""cudaErrorNotPermitted and cudaErrorNotSupported. Confidential GPUs, for example, do not register host memory."""

_still_locked: list[mmap.mmap] = []
"""Memory that a failed device did not unlock. It stays mapped, because CUDA still knows its addresses."""


class Cuda:
    def __init__(self, cupy: Any, number: int) -> None:
        """`cupy` is the CuPy module, and `number` is the device index."""
        self._cupy = cupy
        self._device = cupy.cuda.Device(number)
        self._locked: dict[int, mmap.mmap] = {}
        """The page-locked memory by address."""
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
        if not (size := elements * np.dtype(dtype).itemsize):
            return np.zeros(0, dtype)
        # Unlike memory that CUDA allocates, this stays valid for the remaining arrays after `close` has unlocked it.
        memory = mmap.mmap(-1, size)
        buffer = (ctypes.c_char * size).from_buffer(memory)
        address = ctypes.addressof(buffer)
        with self._doing(f"page-locked memory for {elements} elements"):
            try:
                self._cupy.cuda.runtime.hostRegister(address, size, _PORTABLE)
            except self._cupy.cuda.runtime.CUDARuntimeError as error:
                if error.status not in _CANNOT_REGISTER:
                    raise
                return np.zeros(elements, dtype)  # Copies of pageable memory are correct, but the host waits for them.
        self._locked[address] = memory
        weakref.finalize(buffer, self._collected, address).atexit = False
        return np.ndarray(elements, dtype, buffer=buffer)

    def close(self) -> None:
        self._unlock(list(self._locked))

    def _collected(self, address: int) -> None:
        """Unlock the memory of an array that was dropped before `close`. Any thread may collect the garbage."""
        if address not in self._locked:
            return
        if has_context():
            self._unlock([address])
        else:
            # This thread would get a context on GPU 0. `threading` takes locks that the interrupted code may hold.
            _thread.start_new_thread(Caller().run, (lambda: self._unlock([address]),))

    def _unlock(self, addresses: Sequence[int]) -> None:
        """Unlock memory after the queued copies that may still use it."""
        for address in addresses:
            if (memory := self._locked.pop(address, None)) is None:
                continue
            try:
                with on_gpu(self._device):
                    self.work.synchronize()
                    self.copies.synchronize()
                    self._cupy.cuda.runtime.hostUnregister(address)
            except Exception:  # The next call to the device raises the error.
                _still_locked.append(memory)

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

    def wait_for(self, events: Sequence[Any]) -> None:
        with self._doing("waiting for a table"):
            for event in events:
                if not event.done:
                    event.synchronize()

    def mark(self, stream: Stream) -> Any:
        """Record an event on `stream` and return it. A thread that waits for this event sleeps instead of spinning."""
        event = self._cupy.cuda.Event(block=True, disable_timing=True)
        event.record(stream)
        return event

    # --- kernels

    def set_bits(self, array: Array) -> None:
        with self._doing("clearing"):
            array.data.memset_async(0xFF, array.nbytes, self.work)

    def convert(self, array: Array, flat: Array, start: int) -> None:
        tensor = np.uint64(array.data.ptr), np.int32(kernels.KINDS[array.dtype]), np.uint64(array.size)
        self.launch("convert", -(-array.size // kernels.PIECE), (*tensor, flat, np.uint64(start)))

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

    def copied(self) -> Callable[[], bool]:
        with self._doing("marking a copy"):
            event = self.mark(self.copies)

        def done() -> bool:
            with self._doing("checking a copy"):
                return bool(event.done)

        return done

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

    def gather(
        self, arrays: Sequence[Array | None], flat: Array, factor: float, limit: int, first: Array, *, add: bool = False
    ) -> None:
        arguments = (flat, np.float32(factor), np.uint32(limit), first, np.uint32(add))
        self._cuda.launch("gather", self._pieces, (*self._tables(arrays), *self._fixed, *arguments))

    def scatter(self, flat: Array, arrays: Sequence[Array]) -> None:
        self._cuda.launch("scatter", self._pieces, (*self._tables(arrays), *self._fixed, flat))

    def _tables(self, arrays: Sequence[Array | None]) -> tuple[Array, Array]:
        count = len(arrays)
        addresses = np.fromiter((0 if one is None else one.data.ptr for one in arrays), np.uint64, count)
        kinds = np.fromiter(
            (kernels.ABSENT if one is None else kernels.KINDS[one.dtype] for one in arrays), np.int32, count
        )
        # Memory pools usually return the same addresses in every step, so the table rarely needs a new upload.
        at, of = self._host
        if not self._read or not (np.array_equal(at, addresses) and np.array_equal(of, kinds)):
            self._cuda.wait_for(self._read)
            self._read = []  # If the upload fails, the next call must repeat it.
            at[:], of[:] = addresses, kinds
            self._read = [self._cuda.table(host, array) for host, array in zip(self._host, self._table, strict=True)]
        return self._table
