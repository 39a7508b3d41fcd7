"""Represents sets of ranks as bit masks, and converts them for the header of an update.

A header has room for 64 bits. It stores the mask's highest nonzero 64-bit word and that word's number. For example, the
ranks {3, 70} are stored as word 1 with bit 6 set, and rank 3 is lost.

The stored word is exact for up to 64 ranks, and for the single contributor of an asynchronous update. In all other
cases the model's current members are the contributors, and the word serves only as a check.
"""

from __future__ import annotations

from collections.abc import Iterable

WORD_BITS = 64


def mask_of(ranks: Iterable[int]) -> int:
    return sum(1 << rank for rank in ranks)


def ranks_in(mask: int) -> list[int]:
    return [rank for rank, bit in enumerate(reversed(f"{mask:b}")) if bit == "1"]


def to_word(mask: int) -> tuple[int, int]:
    """Return the mask's highest nonzero word and that word's number."""
    number = max(0, mask.bit_length() - 1) // WORD_BITS
    return mask >> WORD_BITS * number, number


def from_word(bits: int, number: int) -> int:
    return bits << WORD_BITS * number


def as_logged(mask: int) -> int:
    """Return the part of the mask that a header preserves."""
    return from_word(*to_word(mask))
