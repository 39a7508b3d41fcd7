"""Lets a test observe the software device, and make it fail.

`count` and `fail` take the name of an occurrence:

- A CUDA function, such as `cudaMalloc`. All matrix products are `cublasGemm`.
- `queue X` or `run X`, where X is a kernel's name, `upload`, `download`, `device copy`, `memset` or `event`.
- `pageable copy`, for a copy whose host memory is not page-locked.

`count` also takes `race`, and `use device N` for each call that needs the context of a device. It counts allocations as
`device bytes` and `page-locked bytes`, and their ends as `freed device bytes` and `unlocked bytes`.
"""

from __future__ import annotations

import ctypes

from tests.softgpu.bindings import device

OUT_OF_MEMORY, INSUFFICIENT_DRIVER, LAUNCH_FAILURE = 2, 35, 719
"""CUDA status codes."""


def count(name: str) -> int:
    """Return the number of occurrences since `clear_counts`."""
    function = device().softgpu_count
    function.restype = ctypes.c_long
    return int(function(name.encode()))


def waits() -> int:
    """Return how often the host has waited for the device since `clear_counts`."""
    return sum(count(f"cuda{what}Synchronize") for what in ("Stream", "Event", "Device"))


def clear_counts() -> None:
    device().softgpu_clear_counts()


def contexts() -> list[int]:
    """Return the devices on which this process has created a context."""
    return [number for number in (0, 1) if device().softgpu_contexts() >> number & 1]


def fail(name: str, status: int, after: int = 0) -> None:
    """Let `after` occurrences succeed, and fail the next one. A failure of `run X` persists until `settle`.

    A second failure for the same name starts to count when the first has occurred.
    """
    device().softgpu_fail(name.encode(), status, ctypes.c_long(after))


def set_eager(eager: bool) -> None:
    """Run work as soon as it is queued, instead of as late as possible."""
    device().softgpu_set_eager(eager)


def settle() -> None:
    """Finish all queued work and forget all errors, as if the process had been restarted."""
    device().softgpu_settle()
