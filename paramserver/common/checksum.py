"""The checksums and digests that workers and servers share.

CRC32C (Castagnoli) detects corruption in everything that is stored or sent. An xxh3-128 digest shows whether two states
are bit-identical.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache, reduce
from typing import TypeAlias

import crc32c as _crc32c
import xxhash

Buffer: TypeAlias = bytes | bytearray | memoryview

DIGEST_BYTES = 16


def crc32c(buffer: Buffer, seed: int = 0) -> int:
    """Return the CRC32C of a contiguous buffer, continuing from `seed`. Large buffers are read without the GIL."""
    return int(_crc32c.crc32c(buffer, seed))


def joined_crc32c(first: int, second: int, second_bytes: int) -> int:
    """Return the CRC32C of two concatenated buffers, given the CRC of each and the length of the second."""
    return _product(_shift(second_bytes), first) ^ second


_POLYNOMIAL = 0x82F63B78
"""The CRC32C polynomial. All polynomials in this module store their highest power in the lowest bit."""
_ONE = 1 << 31


def _product(one: int, other: int) -> int:
    """Multiply two polynomials over GF(2), modulo the CRC32C polynomial."""
    product = 0
    while one:
        if one & _ONE:
            product ^= other
        one = (one << 1) & 0xFFFFFFFF
        other = (other >> 1) ^ (_POLYNOMIAL if other & 1 else 0)
    return product


@lru_cache(maxsize=64)
def _shift(length: int) -> int:
    """Return x ** (8 * length). Appending `length` bytes to a buffer multiplies its CRC by this factor."""
    return reduce(_product, (_square(bit) for bit in range(length.bit_length()) if length >> bit & 1), _ONE)


@cache
def _square(bit: int) -> int:
    """Return x ** (8 * 2**bit)."""
    return _product(_square(bit - 1), _square(bit - 1)) if bit else _ONE >> 8


def digest(parts: Iterable[Buffer]) -> bytes:
    """Return the xxh3-128 digest of the concatenated parts. The boundaries between the parts do not affect it."""
    state = xxhash.xxh3_128()
    for part in parts:
        state.update(part)
    return bytes(state.digest())


def block_digest(version: int, arrays: Iterable[Buffer], scalars: Sequence[float]) -> bytes:
    """Return the digest of a model block's arrays, version and optimizer scalars.

    `arrays` holds the block's weights and optimizer state.
    """
    return digest((*arrays, struct.pack(f"<Q{len(scalars)}d", version, *scalars)))
