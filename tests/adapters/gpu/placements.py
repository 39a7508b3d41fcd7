"""Creates the arrays that a test passes to the client, either with NumPy or on a GPU that lags behind the host."""

import contextlib

import cupy
import ml_dtypes
import numpy as np

from tests.unit.worker.device.helpers import keep_busy, pending

STREAMS = {
    "default": lambda: cupy.cuda.Stream.null,  # With per-thread default streams, CuPy treats it as the thread's own.
    "blocking": cupy.cuda.Stream,
    "non-blocking": lambda: cupy.cuda.Stream(non_blocking=True),
    "per-thread": lambda: cupy.cuda.Stream.ptds,
}
FLOATS = {"float32": np.float32, "float16": np.float16, "bfloat16": ml_dtypes.bfloat16}


class OnHost:
    """NumPy arrays with the given type and strides. The 16-bit types also give 16-bit keys."""

    xp = np

    def __init__(self, dtype, strided):
        self._dtype, self._strided = FLOATS[dtype], strided

    def floats(self, values):
        return self._view(self._stored(self._padded(np.asarray(values, self._dtype))))

    def keys(self, values):
        dtype = np.int64 if self._dtype is np.float32 else np.int16
        return self._view(self._stored(self._padded(np.asarray(values, dtype))))

    def out(self, shape):
        """Return an array of sevens, and a copy of it that is made after a delay."""
        memory = self._stored(self._padded(np.full(shape, 7, self._dtype)))
        return self._view(memory), self._view(self.copy(memory))

    def copy(self, array):
        return array.copy()

    def read(self, array):
        """Return the values of an array that must be in the same place as the arguments."""
        assert isinstance(array, np.ndarray)
        return array.copy()

    def selected(self):
        return contextlib.nullcontext()

    def _stored(self, values):
        return values

    def _padded(self, values):
        return np.stack([values, -values], axis=-1) if self._strided else values

    def _view(self, memory):
        return memory[..., 0] if self._strided else memory


class OnGpu(OnHost):
    """CuPy arrays that get their values only from work that is still queued on the GPU's current stream."""

    xp = cupy

    def __init__(self, dtype, strided, gpu):
        super().__init__(dtype, strided)
        self._gpu = gpu

    def copy(self, array):
        with self.selected():
            keep_busy(cupy)
            return array.copy()

    def read(self, array):
        assert (type(array), array.device.id) == (cupy.ndarray, self._gpu)
        with self.selected():
            return array.copy().get()  # `get` would copy a strided array inside `with stream:`.

    def selected(self):
        return cupy.cuda.Device(self._gpu)

    def _stored(self, values):
        with self.selected():
            return pending(cupy, values)
