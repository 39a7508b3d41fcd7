"""Combines the buffers that the members of a round send for one block (E9 round-buffers)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from paramserver.model.layout import Layout
from paramserver.numerics.types import Flat


class SentBuffers(NamedTuple):
    """One member's values for a block. Bit n of `absent` is set if it has none for the block's n-th tensor."""

    weight: int
    values: Flat
    absent: int


def average(layout: Layout, block: int, sent: Sequence[SentBuffers], out: Flat) -> None:
    """Write each buffer's weighted mean over the members that sent it. `out` is unchanged for other buffers.

    `sent` is in the order of the members' ranks. The arithmetic is float64, so equal values have themselves as their
    mean.
    """
    start = layout.block_slice(block).start
    for index, position in enumerate(layout.tensors_in(block)):
        tensor = layout.tensor_slice(position)
        part = slice(max(tensor.start - start, 0), tensor.stop - start)
        present = [one for one in sent if not one.absent >> index & 1]
        if not present:
            continue
        with np.errstate(all="ignore"):
            terms = (one.values[part].astype(np.float64) * one.weight for one in present)
            out[part] = sum(terms, next(terms)) / sum(one.weight for one in present)
