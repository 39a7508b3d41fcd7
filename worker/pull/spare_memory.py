"""Lets a step receive its weights into the memory of an earlier result that the script has dropped.

malloc reuses small buffers, but returns large ones to the kernel, which must then zero new pages in every step. A
library cannot change that setting for its program, as `paramserver.common.allocator` does for our own processes.
"""

from __future__ import annotations

import weakref

import numpy as np

from paramserver.numerics.types import FLOAT, Flat

MALLOC_REUSES_BYTES = 32 << 20
"""glibc maps new pages for every allocation of at least this size."""


class SpareMemory:
    """Remembers the memory of the last two results, because a loop holds one of them while it requests the next."""

    def __init__(self) -> None:
        self._results: list[tuple[weakref.ref[Flat], Flat]] = []

    def take(self, elements: int) -> Flat:
        """Return an uninitialized array, to whose memory no other array or memoryview refers (R6 immutable-buffers)."""
        if FLOAT.itemsize * elements < MALLOC_REUSES_BYTES:
            return np.empty(elements, FLOAT)
        spares = [memory for result, memory in self._results if result() is None and memory.size == elements]
        memory = spares[0] if spares else np.empty(elements, FLOAT)
        # The views of an ordinary view would refer to `memory` directly. The views of this array keep the array alive.
        result = np.frombuffer(memory.data, FLOAT)
        others = [one for one in self._results if one[1] is not memory]
        self._results = [*others[-1:], (weakref.ref(result), memory)]
        return result

    def close(self) -> None:
        self._results = []
