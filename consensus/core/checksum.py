"""Compute the CRC32C checksum that accompanies every payload.

Only this module imports the C implementation. It releases the GIL for large buffers, so checking 8 MiB does not block
the event loop.

A payload is verified when it is read from a socket, the log or a snapshot. A large one is not verified again at every
later stage, which would take fifteen passes per block. The replicas' digests detect its corruption in memory.
"""

from __future__ import annotations

from typing import Protocol

import crc32c as _implementation

from paramserver.consensus.core.interface import Payload


class _Checksum(Protocol):
    def __call__(self, data: Payload, seed: int = 0, /) -> int: ...


crc32c: _Checksum = _implementation.crc32c
"""Return the CRC32C (Castagnoli) of `data`, continuing from `seed`.

This is the C function without a wrapper, because every command needs several calls. `google-crc32c` is equally fast.
"""

LOOKED_AT_AGAIN_BYTES = 64 << 10


def changed(payload: Payload, crc: int) -> bool:
    """Return whether a payload in memory no longer matches its CRC.

    The CRC was checked on arrival and the bytes are never modified, so a mismatch indicates a memory fault. Large
    payloads are not checked, because their CRC would cost more than writing them to the log.
    """
    size = payload.nbytes if isinstance(payload, memoryview) else len(payload)
    return size <= LOOKED_AT_AGAIN_BYTES and crc32c(payload) != crc
