"""Copies encoded weights from host memory to a device, and decodes them there.

Kernels that the caller queued before `load` read the old weights, and later kernels read the new weights. The host
buffer is overwritten only after the copy from it has finished (see `idle`).
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import numpy as np

from paramserver.errors import DeviceFailed, FailedPrecondition
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec, Encoded
from paramserver.numerics.types import FLOAT
from paramserver.worker.device.backend import Array, Backend
from paramserver.worker.types.tensors import NO_VERSION, StagedWeights

PIECE_ELEMENTS = 1 << 20
"""The number of elements that are copied and decoded at a time."""


class Incoming:
    """Receives the weights of one model on one device. It is not thread-safe.

    `landing` is the host buffer to pass as `out` to `pull` and `push_pull`. `weights` maps tensor names to float32
    arrays on the device. These arrays are views of one flat array, and every `load` reuses them.
    """

    def __init__(self, layout: Layout, codec: Codec, backend: Backend) -> None:
        self._codec = codec
        self._backend = backend
        self._elements = layout.elements
        self._flat = backend.zeros(layout.elements, FLOAT)
        plain = codec is Codec.FP32
        kind = FLOAT if plain else np.dtype("<u2")
        self._shorts = self._flat if plain else backend.zeros(layout.elements, kind)
        self._host = backend.pinned(layout.elements, kind)
        backend.before(backend.caller())  # The caller may read the zeros before the first `load`.
        self._loading = False
        self.whole = True
        """Whether `weights` hold a single version. This is false after a failed `load`."""
        self.landing = StagedWeights(layout, self._host if plain else Encoded(codec, self._host))
        self._views = {
            tensor.name: self._flat[layout.tensor_slice(position)].reshape(tensor.shape)
            for position, tensor in enumerate(layout.spec.tensors)
        }
        self.weights: dict[str, Array] = dict(self._views)

    def idle(self) -> None:
        """Wait until `landing` may be written. Raises DeviceFailed."""
        if self._loading:
            self._backend.wait()
            self._loading = False

    def expect(self) -> None:
        """Mark `landing` as incomplete until all weights have arrived. Call this before weights are written to it."""
        self.idle()
        self.landing.version, self.landing.versions = NO_VERSION, ()

    def close(self) -> None:
        """Return the device memory to its pool, except for `weights`. Afterwards, `load` may not be called."""
        with suppress(DeviceFailed):
            self.idle()
        self._shorts = None

    def load(self) -> Mapping[str, Array]:
        """Copy `landing` to `weights`. Kernels queued later on the calling thread's stream read the new weights.

        Raises FailedPrecondition if `landing` is incomplete. After DeviceFailed, `weights` may mix two versions.
        """
        if self.landing.version == NO_VERSION:
            raise FailedPrecondition(
                "the last requested weights have not arrived completely", "pull() again, or Model.wait() for the step"
            )
        backend, stream = self._backend, self._backend.caller()
        self._loading, self.whole = True, False
        backend.after(stream)
        for start in range(0, self._elements, PIECE_ELEMENTS):
            stop = min(start + PIECE_ELEMENTS, self._elements)
            backend.upload(self._host, self._shorts, start, stop)
            if self._shorts is not self._flat:
                backend.decode(self._codec, self._shorts, self._flat, start, stop)
        backend.before(stream)
        self.whole = True
        self.weights.update(self._views)  # The caller may have replaced or removed entries.
        return self.weights
