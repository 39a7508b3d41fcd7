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


_ONE = 1 << 31
"""All polynomials in this module store their highest power in the lowest bit."""
_LOW_BITS, _DIGITS = int.from_bytes(b"\1" * 63), int.from_bytes(b"0" * 63)


def _product(one: int, other: int) -> int:
    """Multiply two polynomials over GF(2), modulo the CRC32C polynomial."""
    # With one byte per bit, an integer multiplication has no carries. The CRC of the upper powers is their remainder.
    spread = (int.from_bytes(f"{one:b}".encode()) & _LOW_BITS) * (int.from_bytes(f"{other:b}".encode()) & _LOW_BITS)
    lower, upper = divmod(int((spread & _LOW_BITS | _DIGITS).to_bytes(63), 2) << 1, 1 << 32)
    return lower ^ crc32c(upper.to_bytes(4, "little"), 0xFFFFFFFF) ^ 0xFFFFFFFF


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
