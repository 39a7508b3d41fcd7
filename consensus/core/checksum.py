"""CRC32C of buffers: what travels with every payload.

Owns the one import of the C implementation. Invariant: large buffers are summed with the interpreter lock released, so
that checking 8 MiB never holds up the event loop. Must not know: what the bytes mean.
"""

from __future__ import annotations

from typing import Protocol

import crc32c as _implementation

from paramserver.consensus.core.interface import Payload


class _Checksum(Protocol):
    def __call__(self, data: Payload, seed: int = 0, /) -> int: ...


crc32c: _Checksum = _implementation.crc32c
"""CRC32C (Castagnoli) of `data`, continued from `seed`. The C function itself: several are made for every command.
`google-crc32c` is as fast."""

LOOKED_AT_AGAIN_BYTES = 64 << 10


def changed(payload: Payload, crc: int) -> bool:
    """Whether a payload in memory is no longer what it was when it came in. Its CRC was checked then, and its bytes are
    never written again, so only a fault of the memory can be found here. Long payloads pass: their CRC would cost more
    than writing them to the log (docs/adr/0026)."""
    size = payload.nbytes if isinstance(payload, memoryview) else len(payload)
    return size <= LOOKED_AT_AGAIN_BYTES and crc32c(payload) != crc
