"""Verifies a block of weights from a server, and stores it in its destination.

The block may come from a pull or from the acknowledgement of a push. It is used only if its checksum is correct and it
has the requested codec.
"""

from __future__ import annotations

import numpy as np

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Refusal
from paramserver.errors import ProtocolError
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec, Encoded, Values, decode, received
from paramserver.wire.frames import BlockFrame
from paramserver.worker.pull.destination import HeldBlocks


class ChecksumMismatch(ProtocolError):
    """A block was corrupted in transit. It is safe to request the block again."""

    retryable = True


def copy_block(frame: BlockFrame, layout: Layout, target: Values | HeldBlocks, codec: Codec = Codec.FP32) -> None:
    """Verify a block that must be in `codec`, and decode it into its position in the flat `target`.

    An `Encoded` target receives the bytes without decoding. A `HeldBlocks` target keeps only a reference to them.

    Raises:
        ChecksumMismatch: The bytes are corrupt.
        ProtocolError: The codec or the size is wrong.
    """
    if layout.holds_buffers(frame.block):
        codec = Codec.FP32
    if frame.codec is not codec:
        # Weights in another codec would not be bit-identical to the weights that the other ranks use, or that this rank
        # would use after a restart.
        raise ProtocolError(
            f"block {frame.block} from a server: {frame.codec.name}, where {codec.name} was asked for",
            "check that every server runs a version that supports this codec",
        )
    if crc32c(frame.payload) != frame.crc:
        raise ChecksumMismatch(
            f"block {frame.block} at version {frame.version} arrived corrupted", "it is requested again"
        )
    try:
        put_block(frame.block, frame.payload, layout, target, codec)
    except Refusal as refusal:
        raise ProtocolError(f"block {frame.block} from a server: {refusal.message}") from None


def put_block(
    block: int, payload: memoryview | bytes, layout: Layout, target: Values | HeldBlocks, codec: Codec
) -> None:
    """Like `copy_block`, but without verifying a checksum. Raises `Refusal` if the size is wrong."""
    elements = layout.block_elements(block)
    if isinstance(target, HeldBlocks):
        target.blocks[block] = received(codec, payload, elements)
    elif isinstance(target, Encoded):
        came = received(codec, payload, elements)
        if not isinstance(came, Encoded) or came.codec is not target.codec:
            raise ValueError(f"weights in {codec.name}, where {target.codec.name} is kept")
        np.copyto(target.shorts[layout.block_slice(block)], came.shorts)
    else:
        decode(codec, payload, elements, target[layout.block_slice(block)])
