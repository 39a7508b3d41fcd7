"""Memory settings that servers and workers make at start, before the first large allocation.

glibc serves each block above a threshold by a fresh mmap whose pages fault in at a fraction of memcpy's speed, and
gives free memory back at once; protobuf gives all of it back now and then (`trimming.py`). A parameter server allocates
and frees the same sizes all the time: it keeps what it has. The price: resident memory stays at its peak.
`PARAMSERVER_MALLOC=default` leaves glibc and protobuf as they are. Must not know: who calls.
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
"""Young objects by thousands: 50,000 at a time stopped the event loop for 100 to 200 ms under load, 5,000 for ten. The
old ones by hundreds of millions."""


# Asks for huge pages where the process's memory will be.
#
# A block that lies in pages of 4 KiB costs a walk through the page tables, twice as long in a virtual machine, every
# 4 KiB: copying and summing take a quarter to a third less time from pages of 2 MiB. Most systems give them to who asks
# (`madvise`), and glibc does not ask of its own. So the heap is first made as long as a server's usually gets, which
# takes address space and no memory, and then asked for as a whole.
#
# Invariant: takes no memory by itself; where it can't be done nothing happens. Must not know: what is in the heap.

RESERVED_BYTES = 1 << 30
"""What the heap is made to span. What grows beyond has small pages."""
HUGE_BYTES = 2 << 20
MADVISE_HUGEPAGE = 14


def lengthen_heap(libc: Any, set_top_pad: Any, usual_pad_bytes: int) -> bool:
    """Have the heap span RESERVED_BYTES, in huge pages from now on. `set_top_pad(bytes)`: how much is asked of the
    kernel beyond need. Whether it was done. Trimming must be off, or the rest goes back at the next `free`."""
    before = heap()
    if before is None or not set_top_pad(RESERVED_BYTES):
        return False
    libc.malloc.argtypes, libc.malloc.restype = (ctypes.c_size_t,), ctypes.c_void_p
    libc.free.argtypes, libc.free.restype = (ctypes.c_void_p,), None
    # More than is free at the heap's end, so that it is made longer, by the pad.
    libc.free(libc.malloc(before[1] - before[0] + HUGE_BYTES))
    set_top_pad(usual_pad_bytes)
    after = heap()
    if after is None:
        return False
    start, end = -(-after[0] // HUGE_BYTES) * HUGE_BYTES, after[1] // HUGE_BYTES * HUGE_BYTES
    libc.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    return bool(end > start and libc.madvise(start, end - start, MADVISE_HUGEPAGE) == 0)


def heap() -> tuple[int, int] | None:
    """Where it begins and ends: it lies there in one piece or, once part of it was asked for, in several."""
    try:
        lines = [line for line in Path("/proc/self/maps").read_text().splitlines() if line.endswith("[heap]")]
    except OSError:
        return None
    ends = [int(end, 16) for line in lines for end in line.split(maxsplit=1)[0].split("-")]
    return (ends[0], ends[-1]) if ends else None


def collect_seldom() -> None:
    """For servers: a log holds a hundred thousand small objects for minutes, and walking all of them again and again
    for cycles cost a fifth of the time of small commands. What is counted frees memory as always."""
    gc.set_threshold(*_COLLECT_AFTER)


def give_back_free_memory(environment: Mapping[str, str] | None = None) -> None:
    """Call it after `keep_memory`, when much was freed that would otherwise stay resident: the log segments that a
    start reads, or a deleted replica."""
    environment = os.environ if environment is None else environment
    if environment.get(SWITCH) == "default":
        return  # glibc gave it back already
    try:
        libc = ctypes.CDLL(None)
        libc.malloc_trim(0)
        lengthen_heap(libc, partial(libc.mallopt, _M_TOP_PAD), _TOP_PAD)
    except (OSError, AttributeError):
        return


def keep_memory(environment: Mapping[str, str] | None = None) -> str:
    """Make the settings; returns one line that says what was done (for the log)."""
    environment = os.environ if environment is None else environment
    choice = environment.get(SWITCH, "keep")
    if choice == "default":
        return f"malloc: as it is ({SWITCH}=default)"
    try:
        libc = ctypes.CDLL(None)
        mallopt = libc.mallopt
    except (OSError, AttributeError):
        return "malloc: as it is (no glibc)"
    mallopt.argtypes, mallopt.restype = (ctypes.c_int, ctypes.c_int), ctypes.c_int
    # Older glibc takes at most half a heap (32 MiB) as a threshold.
    threshold = next((size for size in (_GIB, 32 * _MIB) if mallopt(_M_MMAP_THRESHOLD, size)), 0)
    done = mallopt(_M_TRIM_THRESHOLD, 2 * _GIB - 1) and mallopt(_M_TOP_PAD, _TOP_PAD) and mallopt(_M_ARENA_MAX, 1)
    if not (threshold and done):
        return "malloc: as it is (settings refused)"
    trims = "" if keep_protobuf_from_trimming() else "; protobuf gives it back now and then"
    pages = ", in huge pages" if lengthen_heap(libc, partial(mallopt, _M_TOP_PAD), _TOP_PAD) else ""
    return f"malloc: memory is kept{pages}, mmap above {threshold // _MIB} MiB{trims} ({SWITCH}=default turns this off)"
