"""Checksums and digests, one name each, so that both ends surely use the same.

CRC32C (Castagnoli) guards everything stored or sent; xxh3-128 names states. Must not know: what the bytes mean.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import TypeAlias

import crc32c as _crc32c
import xxhash

Buffer: TypeAlias = bytes | bytearray | memoryview

DIGEST_BYTES = 16


def crc32c(buffer: Buffer, seed: int = 0) -> int:
    """CRC32C of a contiguous buffer, continued from `seed`. Large buffers are read without holding the GIL."""
    return int(_crc32c.crc32c(buffer, seed))


def joined_crc32c(first: int, second: int, second_bytes: int) -> int:
    """The CRC32C of two buffers one after the other, from those of each: no byte is read again."""
    return _product(_shift(second_bytes), first) ^ second


_POLYNOMIAL = 0x82F63B78
"""Of CRC32C, its highest power in the lowest bit, as in all numbers here."""
_ONE = 1 << 31


def _product(one: int, other: int) -> int:
    """Of two polynomials over GF(2), modulo that of CRC32C."""
    product = 0
    while one:
        if one & _ONE:
            product ^= other
        one = (one << 1) & 0xFFFFFFFF
        other = (other >> 1) ^ (_POLYNOMIAL if other & 1 else 0)
    return product


@lru_cache(maxsize=64)
def _shift(length: int) -> int:
    """x to the power of 8 x `length`: what so many more bytes make of a CRC."""
    power, square = _ONE, _ONE >> 8
    while length:
        if length & 1:
            power = _product(power, square)
        square = _product(square, square)
        length >>= 1
    return power


def digest(parts: Iterable[Buffer]) -> bytes:
    """xxh3-128 over the parts one after the other, `DIGEST_BYTES` long. Where one part ends is not part of it."""
    state = xxhash.xxh3_128()
    for part in parts:
        state.update(part)
    return bytes(state.digest())


def block_digest(version: int, arrays: Iterable[Buffer], scalars: Sequence[float]) -> bytes:
    """The digest of a block's state: weights, each of its optimizer's arrays, version, the optimizer's numbers."""
    return digest((*arrays, struct.pack(f"<Q{len(scalars)}d", version, *scalars)))
