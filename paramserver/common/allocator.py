"""Configures glibc's malloc to keep freed memory. Servers and workers do this before their first large allocation.

By default, glibc serves each large allocation with a new mmap and returns the memory to the kernel when it is freed.
Faulting in the new pages is several times slower than memcpy. In addition, the protobuf library periodically tells
malloc to return all free memory to the kernel (`trimming.py`). A parameter server allocates and frees the same sizes in
every step, so this module configures malloc to keep freed memory for reuse. The cost is that resident memory stays at
its peak. `PARAMSERVER_MALLOC=default` leaves glibc and protobuf unchanged.

The module also requests huge pages for the heap. With 4 KiB pages, each 4 KiB of a buffer costs a page table walk,
which takes twice as long in a virtual machine. With 2 MiB pages, copying and summing take a quarter to a third less
time. Most systems provide huge pages only after `madvise`, which glibc does not call by default. So this module extends
the heap to a server's usual size and calls `madvise` on all of it. The extension uses address space but no memory. If
the extension or the `madvise` call fails, the heap keeps its small pages.

Buffers are freed by reference counting. A pool of buffers would have to reimplement that, and could reuse one too
early.
"""

from __future__ import annotations

import ctypes
import gc
import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from paramserver.common.trimming import keep_protobuf_from_trimming

SWITCH = "PARAMSERVER_MALLOC"
_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -2, -3, -8
_GIB, _MIB = 1 << 30, 1 << 20
_TOP_PAD = 64 * _MIB
_COLLECT_AFTER = (5_000, 2, 10_000)
"""The thresholds of Python's garbage collector. It collects young objects after 5,000 allocations, which pauses the
event loop for 10 ms under load. With a threshold of 50,000, the pauses took 100 to 200 ms. The oldest generation is
collected only after about 100 million allocations.
"""


RESERVED_BYTES = 1 << 30
"""The size to which the heap is extended. Memory beyond this size uses small pages."""
HUGE_BYTES = 2 << 20
MADVISE_HUGEPAGE = 14


def lengthen_heap(libc: Any, set_top_pad: Any, usual_pad_bytes: int) -> bool:
    """Extend the heap by RESERVED_BYTES and request huge pages for it. Return whether that succeeded.

    `set_top_pad(bytes)` sets how much extra memory malloc requests from the kernel. Heap trimming must be off, or the
    next `free` shrinks the heap again.
    """
    before = heap()
    if before is None or not set_top_pad(RESERVED_BYTES):
        return False
    libc.malloc.argtypes, libc.malloc.restype = (ctypes.c_size_t,), ctypes.c_void_p
    libc.free.argtypes, libc.free.restype = (ctypes.c_void_p,), None
    # Allocate more than the heap can hold, which forces malloc to extend it. Because of the padding set above, malloc
    # asks the kernel for an extra RESERVED_BYTES.
    libc.free(libc.malloc(before[1] - before[0] + HUGE_BYTES))
    set_top_pad(usual_pad_bytes)
    after = heap()
    if after is None:
        return False
    start, end = -(-after[0] // HUGE_BYTES) * HUGE_BYTES, after[1] // HUGE_BYTES * HUGE_BYTES
    libc.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    return bool(end > start and libc.madvise(start, end - start, MADVISE_HUGEPAGE) == 0)


def heap() -> tuple[int, int] | None:
    """Return the start and end addresses of the heap, which `madvise` may have split into several mappings."""
    try:
        lines = [line for line in Path("/proc/self/maps").read_text().splitlines() if line.endswith("[heap]")]
    except OSError:
        return None
    ends = [int(end, 16) for line in lines for end in line.split(maxsplit=1)[0].split("-")]
    return (ends[0], ends[-1]) if ends else None


def collect_seldom() -> None:
    """Make Python's cycle collector run less often. Reference counting still frees memory as usual.

    A server's log keeps about 100,000 small objects for minutes. With the default thresholds, scanning them repeatedly
    took a fifth of the time spent on small commands.
    """
    gc.set_threshold(*_COLLECT_AFTER)


def give_back_free_memory(environment: Mapping[str, str] | None = None) -> None:
    """Return free memory to the kernel. Once `keep_memory` has run, malloc no longer does so automatically.

    Call this after freeing a lot of memory, such as the log segments read at startup or a deleted replica.
    """
    environment = os.environ if environment is None else environment
    if environment.get(SWITCH) == "default":
        return  # glibc has already returned the memory.
    try:
        libc = ctypes.CDLL(None)
        libc.malloc_trim(0)
        lengthen_heap(libc, partial(libc.mallopt, _M_TOP_PAD), _TOP_PAD)
    except OSError, AttributeError:
        return


def keep_memory(environment: Mapping[str, str] | None = None) -> str:
    """Configure malloc to keep freed memory, and return a line for the log that describes the result."""
    environment = os.environ if environment is None else environment
    choice = environment.get(SWITCH, "keep")
    if choice == "default":
        return f"malloc: unchanged ({SWITCH}=default)"
    try:
        libc = ctypes.CDLL(None)
        mallopt = libc.mallopt
    except OSError, AttributeError:
        return "malloc: unchanged (no glibc)"
    mallopt.argtypes, mallopt.restype = (ctypes.c_int, ctypes.c_int), ctypes.c_int
    # Older versions of glibc accept a threshold of at most 32 MiB, which is half of an arena's heap.
    threshold = next((size for size in (_GIB, 32 * _MIB) if mallopt(_M_MMAP_THRESHOLD, size)), 0)
    done = mallopt(_M_TRIM_THRESHOLD, 2 * _GIB - 1) and mallopt(_M_TOP_PAD, _TOP_PAD) and mallopt(_M_ARENA_MAX, 1)
    if not (threshold and done):
        return "malloc: unchanged (settings rejected)"
    trims = "" if keep_protobuf_from_trimming() else "; protobuf still releases it periodically"
    pages = ", in huge pages" if lengthen_heap(libc, partial(mallopt, _M_TOP_PAD), _TOP_PAD) else ""
    return f"malloc: memory is kept{pages}, mmap above {threshold // _MIB} MiB{trims} ({SWITCH}=default turns this off)"
