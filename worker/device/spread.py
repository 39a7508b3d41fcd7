"""Copies weights from host memory into the caller's GPU arrays, using one kernel for all tensors.

Kernels that are queued on the current stream finish before any array is written. All arrays have been written when
`fill` returns.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence

import numpy as np

from paramserver.model.layout import Layout
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.device.backend import Array, Backend, TensorGroup
from paramserver.worker.device.incoming import PIECE_ELEMENTS


class Spread:
    """Holds the staging buffers for one model on one device."""

    def __init__(self, layout: Layout, backend: Backend) -> None:
        self._backend = backend
        self._elements = layout.elements
        self._flat = backend.zeros(layout.elements, FLOAT)
        self._host = backend.pinned(layout.elements, FLOAT)
        self._group: TensorGroup | None = backend.group(
            [layout.tensor_slice(at) for at in range(len(layout.spec.tensors))]
        )
        self._lock = threading.Lock()
        """Several pulls may arrive at once, and they share the buffers."""

    def fill(self, weights: Flat, arrays: Sequence[Array]) -> bool:
        """Copy `weights` into `arrays`, which has one array per tensor in the model's order.

        The arrays must be contiguous and have a type in `kernels.KINDS`. Any thread may call this. Raises
        DeviceFailed. After `close`, it copies nothing and returns False.
        """
        with self._lock:
            if self._group is None:
                return False
            self._backend.after(self._backend.caller())
            for start in range(0, self._elements, PIECE_ELEMENTS):
                stop = min(start + PIECE_ELEMENTS, self._elements)
                # Uploads are asynchronous, so this copy runs while the previous piece is still being uploaded.
                np.copyto(self._host[start:stop], weights[start:stop])
                self._backend.upload(self._host, self._flat, start, stop)
            self._group.scatter(self._flat, arrays)
            self._backend.wait()
            return True

    def close(self) -> None:
        """Return the device memory to its pool, after a `fill` that is in progress."""
        with self._lock:
            self._flat = self._group = None
