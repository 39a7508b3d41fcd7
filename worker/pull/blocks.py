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
from paramserver.wire.runs import BlockReply
from paramserver.worker.pull.destination import HeldBlocks


class ChecksumMismatch(ProtocolError):
    """A block was corrupted in transit. It is safe to request the block again."""

    retryable = True


def copy_block(frame: BlockFrame, layout: Layout, target: Values | HeldBlocks, codec: Codec = Codec.FP32) -> None:
    """Verify a pulled block that must be in `codec`, and store it. Raises ChecksumMismatch or ProtocolError."""
    check_block(frame.block, frame.version, frame, layout, codec)
    store_block(frame.block, frame, layout, target)


def check_block(block: int, version: int, arrived: BlockFrame | BlockReply, layout: Layout, codec: Codec) -> None:
    """Raise ChecksumMismatch if a block's bytes are corrupt, or ProtocolError if they are not in `codec`."""
    if block >= layout.trained_blocks:
        codec = Codec.FP32  # The block holds buffers.
    if arrived.codec is not codec:
        # Weights in another codec would not be bit-identical to the weights that the other ranks use, or that this rank
        # would use after a restart.
        raise ProtocolError(
            f"block {block} from a server: {arrived.codec.name}, where {codec.name} was asked for",
            "check that every server runs a version that supports this codec",
        )
    if crc32c(arrived.payload) != arrived.crc:
        raise ChecksumMismatch(f"block {block} at version {version} arrived corrupted", "it is requested again")


def store_block(block: int, arrived: BlockFrame | BlockReply, layout: Layout, target: Values | HeldBlocks) -> None:
    """Decode a verified block into its position in the flat `target`. Raises ProtocolError if its size is wrong."""
    try:
        put_block(block, arrived.payload, layout, target, arrived.codec)
    except Refusal as refusal:
        raise ProtocolError(f"block {block} from a server: {refusal.message}") from None


def put_block(
    block: int, payload: memoryview | bytes, layout: Layout, target: Values | HeldBlocks, codec: Codec
) -> None:
    """Store a block's payload in the flat `target`. Raises `Refusal` if the size is wrong.

    An `Encoded` target receives the bytes without decoding. A `HeldBlocks` target keeps only a reference to them.
    """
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
