"""Copies weights from host memory to a device, as they were received, and decodes them there.

Invariants: work that the caller gave to its stream before `load` reads the old weights, and later work the new ones;
host memory is written again only when the copy from it has ended (`idle`). Must not know: servers, CuPy.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec, Encoded
from paramserver.numerics.types import FLOAT
from paramserver.worker.device.backend import Array, Backend
from paramserver.worker.errors import FailedPrecondition
from paramserver.worker.types.tensors import NO_VERSION, StagedWeights

PIECE_ELEMENTS = 1 << 20
"""Size of a piece: while one is decoded the next is copied."""


class Incoming:
    """Of one model handle and device; one thread at a time. `landing`: where weights are received; pass it to `pull`
    and `push_pull` as `out`. `weights`: name -> float32 array on the device. They are always the same arrays, views of
    a flat one."""

    def __init__(self, layout: Layout, codec: Codec, backend: Backend) -> None:
        self._codec = codec
        self._backend = backend
        self._elements = layout.elements
        self._flat = backend.zeros(layout.elements, FLOAT)
        plain = codec is Codec.FP32
        kind = FLOAT if plain else np.dtype("<u2")
        self._shorts = self._flat if plain else backend.zeros(layout.elements, kind)
        self._host = backend.pinned(layout.elements, kind)
        self._loading = False
        self.whole = True
        """Whether `weights` are of one version. They are not after a `load` that failed."""
        self.landing = StagedWeights(layout, self._host if plain else Encoded(codec, self._host))
        self.weights: Mapping[str, Array] = {
            tensor.name: self._flat[layout.tensor_slice(position)].reshape(tensor.shape)
            for position, tensor in enumerate(layout.spec.tensors)
        }

    def idle(self) -> None:
        """Wait until `landing` may be written. Raises DeviceFailed."""
        if self._loading:
            self._backend.wait()
            self._loading = False

    def expect(self) -> None:
        """Call this before weights are received into `landing`: until all are there it has no version."""
        self.idle()
        self.landing.version, self.landing.versions = NO_VERSION, ()

    def load(self) -> Mapping[str, Array]:
        """Copy `landing` to `weights`. Work that the calling thread's stream is given from now on reads the new ones.
        Raises FailedPrecondition if `landing` is not complete; DeviceFailed, after which `weights` have no version."""
        if self.landing.version == NO_VERSION:
            raise FailedPrecondition(
                "the weights that were awaited last have not all come", "pull() again, or Model.wait() for the step"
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
        return self.weights
