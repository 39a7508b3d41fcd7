"""Averages the buffers that the workers send for one block in a round (E9 round-buffers).

In a *round*, each worker makes many local steps and then exchanges its result once. The workers that take part are the
round's *members*. Buffers are tensors that are not trained, such as the statistics of batch normalization.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from paramserver.model.layout import Layout
from paramserver.numerics.types import Flat


class SentBuffers(NamedTuple):
    """One member's values for a block. Bit n of `absent` is set if the member did not send the block's n-th tensor."""

    weight: int
    values: Flat
    absent: int


def average(layout: Layout, block: int, sent: Sequence[SentBuffers], out: Flat) -> None:
    """Write each buffer's weighted mean to `out`. The mean is taken over the members that sent the buffer.

    If no member sent a buffer, its elements in `out` stay unchanged. `sent` must be sorted by rank. The mean is
    computed in float64, so averaging identical values returns exactly that value.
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
