"""Implements the rule for arrays on a GPU (S24 device-arrays).

- A call sees everything that the caller had queued before it, on the array's own GPU.
- What a call returns or fills is ready on the caller's stream.
- No call changes the caller's current stream or device, touches another GPU, or waits for the whole device.

CUDA keeps the current device and streams per thread. Code that runs on the caller's thread therefore needs only
`on_gpu`. Code that runs on another thread needs a `Caller`, which takes the place of the caller's thread there.

Copying every argument on the caller's thread would be simpler, but would read `initial=` on all ranks and at every
restart, although only one client sends it. `with stream:` is not used, because it forgets `Stream.use()` before CuPy
14.3.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

import numpy.typing as npt

from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.device.guard import guarded

T = TypeVar("T")

PER_THREAD_STREAM = 2
"""The handle cudaStreamPerThread, which means a different stream on each thread."""


class _Thread(threading.local):
    acts_for_caller = False


_thread = _Thread()


def is_cupy(value: Any) -> bool:
    return type(value).__module__.partition(".")[0] == "cupy" and hasattr(value, "get")


def has_context() -> bool:
    """Return whether this thread has used a GPU, if CuPy is imported. This does not initialize CUDA."""
    cuda = getattr(sys.modules.get("cupy"), "cuda", None)
    try:
        return cuda is not None and bool(cuda.driver.ctxGetCurrent())
    except Exception:  # CUDA is not initialized, or the machine has no driver. The type depends on CuPy's version.
        return False


def current_stream(number: int) -> Any:
    """Return the stream on which CuPy launches this thread's kernels for a GPU. This creates no context."""
    import cupy

    stream = cupy.cuda.get_current_stream(number)
    # With this setting, CuPy uses the per-thread stream even after `Stream.null.use()`.
    if not stream.ptr and int(os.environ.get("CUPY_CUDA_PER_THREAD_DEFAULT_STREAM", "0")):
        return cupy.cuda.Stream.ptds
    return stream


@contextlib.contextmanager
def on_gpu(device: Any, stream: Any = None) -> Iterator[Any]:
    """Select a CuPy device and optionally one of its streams. Yield the stream that is then current.

    Before CuPy 14.3, any `with stream:` block ends by forgetting the caller's `Stream.use()`. CuPy's own methods, such
    as `get`, contain such blocks. The stream is therefore restored even if none was passed.
    """
    import cupy

    with contextlib.ExitStack() as restore:
        # A new thread's device is 0. Selecting a device creates a context on it, so if our threads returned to their
        # first device, every rank would occupy memory on GPU 0.
        if not _thread.acts_for_caller:
            restore.callback(cupy.cuda.runtime.setDevice, cupy.cuda.runtime.getDevice())
        device.use()
        restore.callback(cupy.cuda.get_current_stream().use)
        if stream is not None:
            stream.use()
        yield current_stream(device.id)


def order(first: Any, then: Any) -> None:
    """Make the stream `then` wait for everything that is queued on `first`. Their GPU must be selected."""
    import cupy

    event = cupy.cuda.Event(disable_timing=True)
    event.record(first)
    then.wait_event(event)  # CUDA keeps the event alive until it fires, even if Python drops it.


@contextlib.contextmanager
def reading(device: Any, what: str) -> Iterator[Any]:
    """Select a GPU, and yield a stream that runs after the work that the caller has queued. Raises DeviceFailed."""
    import cupy

    with guarded(f"copying {what} to the host"), on_gpu(device) as stream:
        if _thread.acts_for_caller and stream.ptr == PER_THREAD_STREAM:
            # `Caller` could not foresee an array on this GPU. The null stream waits for the default streams of all
            # threads, which include the caller's.
            order(cupy.cuda.Stream.null, stream)
        yield stream


def copy_to_host(array: Any, what: str) -> npt.NDArray[Any]:
    """Copy a CuPy array to host memory, after the work that the caller has queued. Raises DeviceFailed."""
    with reading(array.device, what):
        host: npt.NDArray[Any] = array.get()
    return host


def copy_to_gpu(values: npt.NDArray[Any]) -> Any:
    """Return a CuPy copy of a host array, on the current GPU. Raises DeviceFailed."""
    import cupy

    with guarded("copying a stored array to the GPU"):
        return cupy.array(values)


def overwrite_cupy(array: Any, values: Any) -> None:
    """Copy a NumPy or CuPy array into a CuPy array, after the work that the caller has queued. Raises DeviceFailed."""
    values = on_host_if_cupy(values, "a stored array")
    with guarded("copying a stored array to the GPU"), on_gpu(array.device):
        array[...] = copy_to_gpu(values)


def on_host_if_cupy(value: Any, what: str) -> Any:
    """Return the `copy_to_host` of a CuPy array, and any other value unchanged."""
    return copy_to_host(value, what) if is_cupy(value) else value


def import_dlpack(value: Any, number: int) -> Any:
    """Return a CuPy view of another library's array on this GPU. The current stream waits for that library's work."""
    import cupy

    with on_gpu(device := cupy.cuda.Device(number)) as stream:
        if stream.ptr != PER_THREAD_STREAM:
            return cupy.from_dlpack(value)
        with on_gpu(device, _side_stream(number)) as side:  # PyTorch rejects a per-thread stream.
            array = cupy.from_dlpack(value)
        order(side, stream)
        return array


@functools.cache
def _side_stream(_number: int) -> Any:
    """Return the client's stream on this GPU, which must be selected. CuPy pools memory per stream, so it is shared."""
    import cupy

    return cupy.cuda.Stream(non_blocking=True)


class Caller:
    """The position of the calling thread's streams, for a call that uses its arrays on another thread.

    Create it on the caller's thread, with the arguments of the call that may hold arrays. These are dictionaries of
    arrays or of pairs. A function or another mapping may produce arrays on any GPU that the caller uses.
    Without GPU arrays, a `Caller` does nothing. The constructor raises DeviceFailed.
    """

    def __init__(self, *arguments: Any) -> None:
        leaves = list(_leaves(arguments))
        self._runs_user_code = any(callable(one) or isinstance(one, Mapping) for one in leaves)
        self._cupy_gpus = {int(one.device.id) for one in leaves if is_cupy(one)}
        tensor_type = getattr(sys.modules.get("torch"), "Tensor", ())
        # A ShardedTensor has a `device`, but raises for `is_cuda`. It is rejected later, with its name.
        devices = [one.device for one in leaves if isinstance(one, tensor_type)]
        self._torch_gpus = {device.index for device in devices if device.type == "cuda"}
        self._cupy_streams: dict[int, Any] = {}
        self._torch_streams: dict[int, Any] = {}
        """The streams on which `run` works, by GPU. The last entry becomes the current device."""
        self.catch_up()

    def catch_up(self) -> None:
        """Order later calls of `run` after everything that the calling thread has queued. Raises DeviceFailed."""
        with guarded("waiting for the current stream"):
            self._cupy_streams = {number: self._cupy_stream(number) for number in self._gpus_of_cupy()}
        # PyTorch has no per-thread streams and allocates memory per stream, so `run` uses the caller's own streams.
        self._torch_streams = {one: sys.modules["torch"].cuda.current_stream(one) for one in self._gpus_of_torch()}

    def run(self, function: Callable[[], T]) -> T:
        """Call `function` in the caller's place. This changes the current device, so use a thread that then ends."""
        with contextlib.ExitStack() as stack:
            _thread.acts_for_caller = True
            stack.callback(setattr, _thread, "acts_for_caller", False)
            for number, stream in self._torch_streams.items():
                cuda = sys.modules["torch"].cuda
                cuda.set_device(number)
                stack.enter_context(cuda.stream(stream))
            for number, stream in self._cupy_streams.items():
                with guarded("selecting the caller's GPU"):
                    sys.modules["cupy"].cuda.Device(number).use()
                    stream.use()
            return function()

    async def in_thread(self, function: Callable[[], T]) -> T:
        """Call `run` on a new thread, without blocking the event loop."""
        return await run_in_thread(lambda: self.run(function))

    def _gpus_of_cupy(self) -> list[int]:
        if not (self._cupy_gpus or self._runs_user_code):
            return []
        if not has_context():  # This thread has queued nothing, and `on_gpu` would give it a context on GPU 0.
            return []
        cuda, numbers = sys.modules["cupy"].cuda, set(self._cupy_gpus)
        current = cuda.runtime.getDevice()
        if self._runs_user_code:
            every = range(cuda.runtime.getDeviceCount())
            # A default stream has no device. Asking for a stream creates no context.
            numbers |= {current, *(one for one in every if cuda.get_current_stream(one).device_id == one)}
        return sorted(numbers, key=lambda number: number == current)

    def _cupy_stream(self, number: int) -> Any:
        with on_gpu(sys.modules["cupy"].cuda.Device(number)) as stream:
            # The user may keep the arrays that a function creates, and CuPy reuses memory within a stream.
            if self._runs_user_code and stream.ptr != PER_THREAD_STREAM:
                return stream
            order(stream, _side_stream(number))
            return _side_stream(number)

    def _gpus_of_torch(self) -> list[int]:
        cuda = getattr(sys.modules.get("torch"), "cuda", None)
        if cuda is None or not (self._torch_gpus or self._runs_user_code) or not cuda.is_initialized():
            return []
        numbers, current = set(self._torch_gpus), cuda.current_device()
        if self._runs_user_code:
            every = range(cuda.device_count())
            numbers |= {one for one in every if cuda.current_stream(one) != cuda.default_stream(one)}
            numbers |= {current} - {0}  # PyTorch also reports GPU 0 if the caller has never used it.
        return sorted(numbers, key=lambda number: number == current)


def run_without_new_context(function: Callable[[], None]) -> None:
    """Call a function that selects its own GPUs. On a thread that has used none, it would also open GPU 0."""
    if "cupy" not in sys.modules or has_context():
        function()
        return
    thread = threading.Thread(target=Caller().run, args=(function,), daemon=True)
    with contextlib.suppress(RuntimeError):  # No thread can start while the interpreter exits.
        thread.start()
        thread.join()


def _leaves(arguments: Iterable[Any]) -> Iterator[Any]:
    """Yield each argument or, for a dictionary, its values. A pair of keys and rows yields both."""
    for argument in arguments:
        for value in argument.values() if isinstance(argument, dict) else [argument]:
            yield from value if isinstance(value, tuple | list) and len(value) == 2 else [value]
