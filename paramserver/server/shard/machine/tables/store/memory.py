"""Allocates large arrays of zeros that use physical memory only where they are written."""

from __future__ import annotations

import contextlib
import math
import mmap
from typing import Any

import numpy as np
import numpy.typing as npt

_MAPPED_BYTES_MIN = 1 << 20
_HUGE_PAGES_BYTES_MIN = 4 << 20


def reserved(shape: tuple[int, ...], dtype: npt.DTypeLike) -> npt.NDArray[Any]:
    """Return an array of zeros. A large array gets its own memory mapping, which is freed with the array.

    `np.zeros` may allocate from the heap, which the server does not shrink automatically.
    """
    size = math.prod(shape) * np.dtype(dtype).itemsize
    if size < _MAPPED_BYTES_MIN:
        return np.zeros(shape, dtype)
    mapping = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if size >= _HUGE_PAGES_BYTES_MIN:
        with contextlib.suppress(AttributeError, OSError):  # The system may not support huge pages.
            mapping.madvise(mmap.MADV_HUGEPAGE)
    return np.frombuffer(mapping, dtype).reshape(shape)
