"""Represents sets of ranks and of tensors as bit masks, and converts them for the header of an update.

The header records which ranks contributed to the update, but has room for only 64 bits. It stores the mask's highest
nonzero 64-bit word and that word's number. For example, the ranks {3, 70} are stored as word 1 with bit 6 set, and rank
3 is lost.

Nothing is lost if the model has at most 64 ranks, or if the update is asynchronous and so has a single contributor. In
all other cases, the contributors are always the model's current members, which every replica already knows. The stored
word then serves only as a check.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.model.layout import Layout

WORD_BITS = 64


def mask_of(ranks: Iterable[int]) -> int:
    return sum(1 << rank for rank in ranks)


def ranks_in(mask: int) -> list[int]:
    return [rank for rank, bit in enumerate(reversed(f"{mask:b}")) if bit == "1"]


def to_word(mask: int) -> tuple[int, int]:
    """Return the mask's highest nonzero word and that word's number."""
    number = max(0, mask.bit_length() - 1) // WORD_BITS
    return mask >> WORD_BITS * number, number


def as_logged(mask: int) -> int:
    """Return the part of the mask that a header preserves."""
    bits, number = to_word(mask)
    return bits << WORD_BITS * number


def joined_absent(layout: Layout, blocks: Iterable[int], masks: Iterable[int]) -> int:
    """Return the mask of absent tensors for a run, given the mask of each of its blocks.

    The first block has the lowest bits. Each block has one bit per tensor that overlaps it.
    """
    joined = shift = 0
    for block, mask in zip(blocks, masks, strict=True):
        tensors = len(layout.tensors_in(block))
        joined |= mask % (1 << tensors) << shift
        shift += tensors
    return joined


def split_absent(layout: Layout, blocks: Iterable[int], joined: int) -> list[int]:
    """Undo `joined_absent`."""
    masks = []
    for block in blocks:
        joined, mask = divmod(joined, 1 << len(layout.tensors_in(block)))
        masks.append(mask)
    return masks
