"""Implements error feedback for lossy gradient codecs.

The residual is the difference between a gradient and its encoded form. It is added to the next gradient. For example,
if 0.37 is sent as 0.25, then 0.12 is added to that element in the next step. Each model handle has its own residual,
which takes as much memory as the model.

A block's residual changes only when the block is acknowledged, so a restarted step is encoded from the same numbers
(S12 encode-once). If a block's new residual is not finite, it is reset to zero.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.model.layout import Layout
from paramserver.numerics.codecs import floats
from paramserver.numerics.gradient_codecs import encode, received
from paramserver.numerics.types import FLOAT, Flat, GradientCodec


class ErrorFeedback:
    def __init__(self, layout: Layout, codec: GradientCodec, zeros: Flat | None = None) -> None:
        """`zeros` is an optional zeroed array in which to store the residual.

        A handle that sends only some of the blocks can use it to supply its own memory.
        """
        self._layout = layout
        self._codec = codec
        self._left_out = np.zeros(layout.elements, FLOAT) if zeros is None else zeros
        self._sent: dict[int, Flat] = {}
        """The pending residual of each block that was sent. It replaces the block's residual once the block is
        acknowledged.
        """
        self._step = -1
        self._acknowledged: set[int] = set()
        """The acknowledged blocks of this step. If such a block is sent again, the servers ignore it and its residual
        does not change.
        """

    def encode(self, block: int, gradient: Flat, omitted: Sequence[slice] = ()) -> memoryview:
        """Add the residual to a block's gradient, and return the encoded result.

        The slices in `omitted` have no gradient. They are sent as zeros, and keep their residual for a later step.
        """
        residual = self._left_out[self._layout.block_slice(block)]
        with np.errstate(all="ignore"):
            wanted = gradient + residual
            for span in omitted:
                wanted[span] = 0
            payload = encode(self._codec, wanted)
            wanted -= floats(received(self._codec, payload, wanted.size))
        for span in omitted:
            wanted[span] = residual[span]
        if block not in self._acknowledged:
            self._sent[block] = wanted
        return payload

    def acknowledged(self, block: int) -> None:
        """Keep the block's new residual, because the servers have accepted its bytes."""
        if (missing := self._sent.get(block)) is not None:
            self._acknowledged.add(block)
            self._left_out[self._layout.block_slice(block)] = missing if np.isfinite(missing).all() else 0
            del self._sent[block]

    def begin(self, step: int) -> None:
        """Begin or restart a step. Discard the residuals of unacknowledged blocks, which were not applied."""
        self._sent.clear()
        if step != self._step:
            self._step = step
            self._acknowledged.clear()
