"""Asks for huge pages where the process's memory will be.

A block that lies in pages of 4 KiB costs a walk through the page tables, twice as long in a virtual machine, every
4 KiB: copying and summing take a quarter to a third less time from pages of 2 MiB. Most systems give them to who asks
(`madvise`), and glibc does not ask of its own. So the heap is first made as long as a server's usually gets, which
takes address space and no memory, and then asked for as a whole.

Invariant: takes no memory by itself; where it can't be done nothing happens. Must not know: what is in the heap.
"""

from __future__ import annotations

import ctypes
from pathlib import Path
from typing import Any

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
