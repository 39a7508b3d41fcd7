"""What a codec left out of a rank's gradients, to be added to the next one.

Of one model handle; it takes the memory of one more model. Invariants: what is left out of a step counts once its
block is acknowledged, so a step that is begun again is encoded from the same numbers (S12 encode-once); a gradient that
is not finite leaves nothing behind. Must not know: streams, steps.
"""

from __future__ import annotations

import numpy as np

from paramserver.model.layout import Layout
from paramserver.numerics.codecs import floats
from paramserver.numerics.gradient_codecs import encode, received
from paramserver.numerics.types import FLOAT, Flat, GradientCodec


class ErrorFeedback:
    def __init__(self, layout: Layout, codec: GradientCodec, zeros: Flat | None = None) -> None:
        """`zeros`: the memory to use, for a handle that sends only some of the blocks."""
        self._layout = layout
        self._codec = codec
        self._left_out = np.zeros(layout.elements, FLOAT) if zeros is None else zeros
        self._sent: dict[int, Flat] = {}
        """By block: what is left out if the bytes that were last sent are applied."""
        self._step = -1
        self._acknowledged: set[int] = set()
        """Blocks of this step. Sent again, they are known already, and nothing more of them is left out."""

    def encode(self, block: int, gradient: Flat) -> memoryview:
        """The bytes of a block's gradient, with what was left out of it before."""
        with np.errstate(all="ignore"):
            wanted = gradient + self._left_out[self._layout.block_slice(block)]
            payload = encode(self._codec, wanted)
            wanted -= floats(received(self._codec, payload, wanted.size))
        if block not in self._acknowledged:
            self._sent[block] = wanted
        return payload

    def acknowledged(self, block: int) -> None:
        """The step has that block's bytes."""
        missing = self._sent.pop(block, None)
        if missing is not None:
            self._acknowledged.add(block)
            self._left_out[self._layout.block_slice(block)] = missing if np.isfinite(missing).all() else 0

    def begin(self, step: int) -> None:
        """This step begins, or begins again. What was not acknowledged of the last one was not applied."""
        self._sent.clear()
        if step != self._step:
            self._step = step
            self._acknowledged.clear()
