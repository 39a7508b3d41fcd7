"""Stops protobuf from returning the process's free memory to the kernel.

Protobuf's C runtime calls `malloc_trim(0)` each time it has freed 10,000 message buffers. On a server's event loop,
that call comes every few seconds. Each call releases hundreds of MB while holding the GIL and the allocator's lock. The
kernel must later fault in and zero those pages again. Protobuf 7.37.1 and 8.38.0rc1 both make the call.

Protobuf's shared library calls `malloc_trim` through a slot in its global offset table. This module points that slot at
`abs`, because `abs(0)` does nothing. Other libraries are not affected. The slot is changed only if all these checks
pass:

- The library is a 64-bit ELF file for Linux.
- It has exactly one such slot, in writable memory.
- The slot holds the address of `malloc_trim` or of the library's own lazy-binding stub.

Protobuf has no setting for this, a preloaded library would be one more thing to install, and pure-Python protobuf is
far slower. Only our own processes are patched. `connect()` leaves protobuf alone, because a client should not alter
other libraries.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

_ELF64_LITTLE = b"\x7fELF\x02\x01"
_LOAD, _DYNAMIC = 1, 2
_STRINGS, _SYMBOLS, _RELOCATIONS, _RELOCATIONS_BYTES, _JUMPS_BYTES, _JUMPS = 5, 6, 7, 8, 2, 23
_RELOCATION, _SYMBOL_BYTES = struct.Struct("<QQq"), 24
NAME_BYTES_MAX = 64


@dataclass(frozen=True, slots=True)
class _Library:
    """The contents and parsed headers of a shared library file. Offsets and addresses are in bytes."""

    data: bytes
    loads: tuple[tuple[int, int, int], ...]
    """The address, file offset and size of each loadable segment."""
    dynamic: dict[int, int]

    @classmethod
    def read(cls, path: str) -> _Library | None:
        data = Path(path).read_bytes()
        if data[:6] != _ELF64_LITTLE:
            return None
        table, size, count = *struct.unpack_from("<Q", data, 32), *struct.unpack_from("<HH", data, 54)
        loads, dynamic = [], dict[int, int]()
        for number in range(count):
            kind, _, offset, address, _, length = struct.unpack_from("<IIQQQQ", data, table + number * size)
            if kind == _LOAD:
                loads.append((address, offset, length))
            elif kind == _DYNAMIC:
                dynamic = dict(struct.iter_unpack("<QQ", data[offset : offset + length]))
        return cls(data, tuple(loads), dynamic)

    def at(self, address: int) -> int:
        """Convert an address to an offset in the file."""
        for start, offset, length in self.loads:
            if start <= address < start + length:
                return address - start + offset
        raise ValueError(f"nothing is loaded at {address:#x}")

    def slots(self, name: str) -> Iterator[int]:
        """Yield the addresses of the slots in which the dynamic linker stores the address of function `name`."""
        symbols, strings = self.at(self.dynamic[_SYMBOLS]), self.at(self.dynamic[_STRINGS])
        for table, size in ((_JUMPS, _JUMPS_BYTES), (_RELOCATIONS, _RELOCATIONS_BYTES)):
            if table not in self.dynamic:
                continue
            start = self.at(self.dynamic[table])
            for address, info, _ in _RELOCATION.iter_unpack(self.data[start : start + self.dynamic[size]]):
                (at,) = struct.unpack_from("<I", self.data, symbols + (info >> 32) * _SYMBOL_BYTES)
                found = self.data[strings + at : strings + at + NAME_BYTES_MAX].partition(b"\0")[0]
                if info >> 32 and found.decode("latin-1") == name:
                    yield address


def _mapped(path: str) -> list[tuple[int, int, bool]]:
    """Return (start, end, writable) for each mapping of the file in this process, in ascending order."""
    found = []
    for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines():
        fields = line.split(maxsplit=5)
        if len(fields) == 6 and fields[5] == path:
            start, end = (int(part, 16) for part in fields[0].split("-"))
            found.append((start, end, "w" in fields[1]))
    return found


def keep_protobuf_from_trimming() -> bool:
    """Disable protobuf's calls to `malloc_trim`. Return True if protobuf no longer makes them."""
    try:
        from google._upb import _message

        return _redirect(str(Path(_message.__file__).resolve()))
    except ImportError, OSError, ValueError, KeyError, AttributeError, struct.error:
        return False  # Leave an unknown runtime or build of protobuf unchanged.


def _redirect(path: str) -> bool:
    library, mapped = _Library.read(path), _mapped(path)
    if library is None or not mapped:
        return False
    slots = list(library.slots("malloc_trim"))
    if not slots:
        return True  # This version of protobuf never calls malloc_trim.
    base = mapped[0][0] - min(address for address, _, _ in library.loads)
    address = base + slots[0]
    if len(slots) != 1 or not any(start <= address < end and writable for start, end, writable in mapped):
        return False
    libc = ctypes.CDLL(None)
    trim, nothing = (ctypes.cast(function, ctypes.c_void_p).value for function in (libc.malloc_trim, libc.abs))
    slot = ctypes.c_uint64.from_address(address)
    if slot.value == nothing:
        return True
    own = any(start <= slot.value < end for start, end, _ in mapped)
    if nothing is None or not (slot.value == trim or own):
        return False
    slot.value = nothing
    return True
