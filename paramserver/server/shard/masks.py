"""Sets of ranks as bit masks, and how the header of an update stores them.

A header has room for 64 bits. It stores the highest 64-bit word of the mask that is not zero, and the number of that
word. This is exact for up to 64 ranks, and for the single contributor of an asynchronous update. The contributors of
any other update follow from its view, and the stored word is a check.
"""

from __future__ import annotations

from collections.abc import Iterable

WORD_BITS = 64


def mask_of(ranks: Iterable[int]) -> int:
    return sum(1 << rank for rank in ranks)


def ranks_in(mask: int) -> list[int]:
    return [rank for rank, bit in enumerate(reversed(f"{mask:b}")) if bit == "1"]


def to_word(mask: int) -> tuple[int, int]:
    """The bits of the highest word, and its number."""
    number = max(0, mask.bit_length() - 1) // WORD_BITS
    return mask >> WORD_BITS * number, number


def from_word(bits: int, number: int) -> int:
    return bits << WORD_BITS * number


def as_logged(mask: int) -> int:
    """What is left of the mask after it was stored in a header."""
    return from_word(*to_word(mask))
