"""The mock CuPy's arrays and array functions. Most functions drain the current stream and then run eagerly.

As in CuPy, arrays never convert implicitly to or from NumPy arrays. This module must not depend on the kernels.
"""

from __future__ import annotations

import types
from typing import Any

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin

from paramserver.worker.bundled.training.layers import product
from tests.unit.worker.device.standin.world import World, weak_view

FUNCTIONS = ("maximum", "exp", "log", "isfinite", "matmul", "concatenate", "array_equal", "where")
METHODS = ("sum", "max", "min", "mean", "all", "any", "argmax", "astype", "copy")


def matmul(left: Any, right: Any, out: tuple[Any, ...] | None = None) -> Any:
    """Multiply NumPy arrays with the network's own routine, so that the mock and NumPy give bit-identical results.

    On most processors, NumPy's float16 loop adds in a different order than BLAS.
    """
    result = product(np, left, right)
    if out is None:
        return result
    np.copyto(out[0], result)
    return out[0]


def converted(value: Any, dtype: Any) -> Any:
    """Convert like CuPy's kernels, which use -ftz=true: float32 denormals in the input or output become zero."""
    if not isinstance(value, np.ndarray) or value.dtype == dtype:
        return value
    with np.errstate(all="ignore"):
        return _without_denormals(_without_denormals(value).astype(dtype))


def _without_denormals(array: np.ndarray) -> np.ndarray:
    if array.dtype != np.float32:
        return array
    return np.where(np.abs(array) < np.finfo(np.float32).tiny, np.copysign(np.float32(0), array), array)


class Pointer:
    """A mock of `cupy.cuda.MemoryPointer`."""

    def __init__(self, world: World, array: Any) -> None:
        self._world = world
        self._array = array
        self.ptr = array._a.ctypes.data

    def memset_async(self, value: int, size: int, stream: Any) -> None:
        self._world.called("memset")
        target = self._array._a
        assert size == target.nbytes
        stream.queue.enqueue("memset", lambda: target.view(np.uint8).fill(value))


def make(world: World, current: Any, device_class: Any) -> types.SimpleNamespace:
    """Build the array class and its functions.

    `current` returns the calling thread's stream, and `device_class` is the mock of `cupy.cuda.Device`.
    """

    def ready() -> None:
        world.called("array")
        current().queue.run()

    def bare(value: Any) -> Any:
        if isinstance(value, ndarray):
            return value._a
        if isinstance(value, np.ndarray) and value.ndim:
            raise TypeError(f"Unsupported type {type(value)}")
        if isinstance(value, tuple | list):
            return type(value)(map(bare, value))
        return value

    def wrap(value: Any) -> Any:
        if isinstance(value, np.ndarray | np.generic):
            return ndarray(np.asarray(value))
        return value

    class ndarray(NDArrayOperatorsMixin):
        __module__ = "cupy"

        def __init__(self, array: np.ndarray, memory: Any = None) -> None:
            if memory is None:
                memory = world.allocate(array.nbytes)
                place = memory.bytes.view(array.dtype).reshape(array.shape)
                np.copyto(place, array)
                array = place
            self._a, self._memory = array, memory

        def _view(self, array: np.ndarray) -> Any:
            return ndarray(array, self._memory) if np.shares_memory(array, self._a) else ndarray(array)

        shape = property(lambda self: self._a.shape)
        dtype = property(lambda self: self._a.dtype)
        size = property(lambda self: self._a.size)
        ndim = property(lambda self: self._a.ndim)
        nbytes = property(lambda self: self._a.nbytes)
        strides = property(lambda self: self._a.strides)
        flags = property(lambda self: self._a.flags)
        data = property(lambda self: Pointer(world, self))
        device = property(lambda self: device_class(self._memory.device))
        T = property(lambda self: self._view(self._a.T))

        def __array__(self, *args: Any, **kwargs: Any) -> Any:
            raise TypeError("Implicit conversion to a NumPy array is not allowed. Please use `.get()`.")

        def __array_ufunc__(self, ufunc: Any, method: str, *inputs: Any, out: Any = None, **kwargs: Any) -> Any:
            ready()
            if ufunc is np.matmul:
                world.called("product")
            if out is not None:
                kwargs["out"] = tuple(array._a for array in out)
            run = matmul if ufunc is np.matmul else getattr(ufunc, method)
            result = run(*map(bare, inputs), **kwargs)
            return out[0] if out is not None else wrap(result)

        def __len__(self) -> int:
            return len(self._a)

        def __getitem__(self, key: Any) -> Any:
            selected = self._a[bare(key)]
            if isinstance(selected, np.ndarray) and np.shares_memory(selected, self._a):
                return ndarray(selected, self._memory)
            ready()
            return wrap(self._a[bare(key)])

        def __setitem__(self, key: Any, value: Any) -> None:
            """Queue the assignment on the current stream without waiting for it."""
            world.called("array")
            target, place, source, held = self._a, bare(key), bare(value), (self._memory, key, value)

            def copy() -> Any:
                target[place] = converted(source, target.dtype)
                return held

            current().queue.enqueue("copy", copy)

        def view(self, dtype: Any) -> Any:
            return ndarray(self._a.view(dtype), self._memory)

        def reshape(self, *shape: Any) -> Any:
            output = self._a.reshape(*shape)
            if not np.shares_memory(output, self._a):
                ready()
                output = self._a.reshape(*shape)
            return self._view(output)

        def get(self, stream: Any = None, order: str = "C", out: Any = None, blocking: bool = True) -> Any:
            with self.device:  # CuPy selects the array's device, and then the previous one.
                world.called("download")
            stream = stream or current()
            host = np.empty(self.shape, self.dtype) if out is None else out
            if host.dtype != self.dtype:
                raise TypeError(f"{host.dtype} array cannot be obtained from {self.dtype} array")
            if host.shape != self.shape:
                raise ValueError(f"Shape mismatch. Expected shape: {self.shape}, actual shape: {host.shape}")
            source, memory = self._a, self._memory
            assert out is None or (host.flags.c_contiguous and source.flags.c_contiguous)
            target = weak_view(host) if world.is_pinned(host) else host
            stream.queue.enqueue("download", lambda: (memory, np.copyto(target, source))[1])
            if out is not None and not world.is_pinned(host):
                world.counts["copy pageable"] += 1
                blocking = True
            if blocking:
                stream.queue.run()
            return host

        def set(self, arr: Any, stream: Any = None) -> None:
            world.called("upload")
            if not isinstance(arr, np.ndarray):
                raise TypeError("Only numpy.ndarray can be set to cupy.ndarray")
            if arr.dtype != self.dtype:
                raise TypeError(f"{arr.dtype} array cannot be set to {self.dtype} array")
            if arr.shape != self.shape:
                raise ValueError(f"Shape mismatch. Old shape: {self.shape}, new shape: {arr.shape}")
            if not (self._a.flags.c_contiguous or self._a.flags.f_contiguous):
                raise RuntimeError("Cannot set to non-contiguous array")
            if not world.is_pinned(arr):
                world.counts["copy pageable"] += 1
                arr = arr.copy()
            elif arr.flags.c_contiguous:
                arr = weak_view(arr)
            target, memory = self._a, self._memory
            (stream or current()).queue.enqueue("upload", lambda: (memory, np.copyto(target, arr))[1])

        def item(self) -> Any:
            return self.get().item()

        def __float__(self) -> float:
            return float(self.item())

        def __int__(self) -> int:
            return int(self.item())

        def __bool__(self) -> bool:
            return bool(self.item())

    def method(name: str) -> Any:
        def call(self: Any, *args: Any, **kwargs: Any) -> Any:
            ready()
            if name == "astype":
                output = self._a if self._a.dtype == args[0] else converted(self._a, np.dtype(args[0]))
            else:
                output = getattr(self._a, name)(*args, **kwargs)
            return self if output is self._a else wrap(output)  # astype(copy=False) returns the same array.

        return call

    for name in METHODS:
        setattr(ndarray, name, method(name))

    def function(name: str) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            ready()
            run = matmul if name == "matmul" else getattr(np, name)
            output = run(*map(bare, args), **kwargs)
            first = args[0] if args else None
            return first if isinstance(first, ndarray) and output is first._a else wrap(output)

        return call

    def asarray(value: Any, /, dtype: Any = None) -> Any:
        ready()
        if isinstance(value, ndarray):
            return value if dtype in (None, value.dtype) else value.astype(dtype)
        return ndarray(np.array(value, dtype))

    def ascontiguousarray(array: Any, /) -> Any:
        if array.flags.c_contiguous:
            return array if array.shape else array.reshape(1)  # as CuPy does; nothing runs
        ready()
        return ndarray(np.ascontiguousarray(array._a))

    def created(name: str) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            ready()
            return ndarray(getattr(np, name)(*args, **kwargs))

        return call

    def zeros(shape: Any, dtype: Any = float) -> Any:
        """Allocate now and queue the zero fill, as a GPU does."""
        output = empty(shape, dtype)
        target, memory = output._a, output._memory
        current().queue.enqueue("zeros", lambda: (memory, target.fill(0))[1])
        return output

    def empty(shape: Any, dtype: Any = float) -> Any:
        world.called("array")
        kind = np.dtype(dtype)
        shape = (shape,) if isinstance(shape, int) else tuple(shape)
        memory = world.allocate(int(np.prod(shape)) * kind.itemsize)
        return ndarray(memory.bytes.view(kind).reshape(shape), memory)

    def as_strided(array: Any, /, shape: Any, strides: Any) -> Any:
        return ndarray(np.lib.stride_tricks.as_strided(array._a, shape, strides), array._memory)

    def from_dlpack(value: Any, /) -> Any:
        """Import an array as CuPy does: the null stream is number 1, and older exporters accept only `stream`.

        The exporter returns either a mock array, which is used directly, or a capsule, which is copied.
        """
        stream = current().ptr or 1
        try:
            exported = value.__dlpack__(stream=stream, max_version=(1, 0), copy=None)
        except TypeError:
            exported = value.__dlpack__(stream=stream)
        if isinstance(exported, ndarray):
            return exported
        capsule = types.SimpleNamespace(__dlpack__=lambda **options: exported, __dlpack_device__=lambda: (1, 0))
        return ndarray(np.from_dlpack(capsule))

    functions = {name: function(name) for name in FUNCTIONS}
    return types.SimpleNamespace(
        ndarray=ndarray,
        asarray=asarray,
        ascontiguousarray=ascontiguousarray,
        array=asarray,
        arange=created("arange"),
        ones=created("ones"),
        zeros=zeros,
        empty=empty,
        asnumpy=lambda array, /: array.get() if isinstance(array, ndarray) else np.asarray(array),
        from_dlpack=from_dlpack,
        lib=types.SimpleNamespace(stride_tricks=types.SimpleNamespace(as_strided=as_strided)),
        **functions,
    )
