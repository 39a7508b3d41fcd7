"""Stores the weights that the replies to one step carry.

Weights are used only if their checksum is correct. Several threads may store different blocks at the same time, and
storing a block again is harmless.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec, Encoded, Values
from paramserver.wire.runs import BlockReply, Reply
from paramserver.worker.pull.blocks import check_block, store_block
from paramserver.worker.pull.destination import HeldBlocks
from paramserver.worker.push.control import NO_CHECKSUM, Selection
from paramserver.worker.push.local_update import LocalStep


class Arrivals:
    """The flat destination of a step's weights, which are sent in `codec`.

    If `weights` is None, the servers send none. If `local` is given, it computes them from the returned sums instead.
    """

    __slots__ = ("_codec", "_in_place", "_layout", "_weights", "local", "selection", "wants_weights")

    def __init__(
        self,
        layout: Layout,
        weights: Values | HeldBlocks | None,
        codec: Codec,
        selection: Selection,
        local: LocalStep | None = None,
    ) -> None:
        self._layout, self._weights, self._codec, self.selection, self.local = layout, weights, codec, selection, local
        self.wants_weights = weights is not None and local is None
        self._in_place: dict[int, memoryview] = {}
        """The payloads that are received directly into the destination."""

    def place(self, block: int, arrived: BlockReply, size: int) -> None:
        """Make the destination's own bytes the payload of a block, if they take it without a conversion."""
        weights: Any = self._weights
        if isinstance(weights, Encoded) and arrived.codec is weights.codec:
            weights = weights.shorts
        elif not isinstance(weights, np.ndarray) or arrived.codec is not Codec.FP32:
            return
        if len(own := weights[self._layout.block_slice(block)].data.cast("B")) == size:
            arrived.payload = self._in_place[block] = own

    def store(self, block: int, arrived: BlockReply, reply: Reply) -> bool:
        """Store an acknowledged block, and return False if its weights must be pulled. Raises ChecksumMismatch."""
        kept = self.selection.kept.get(block)
        if self.local is not None:
            if kept in (None, NO_CHECKSUM):
                return self.local.applied(block, arrived, reply)
            self.local.leave_out(block)
        if self._weights is None:
            return True
        if not len(arrived.payload):
            self.selection.reported[block] = arrived.crc
            return bool(arrived.crc) and kept == arrived.crc
        check_block(block, reply.version, arrived, self._layout, self._codec)
        if arrived.payload is not self._in_place.get(block):
            store_block(block, arrived, self._layout, self._weights)
        return True
