"""A block of weights as a server sent it, with an acknowledgement or a pull: checked, and put in its place.

Invariants: bytes whose checksum is not the one that came with them are never used; weights come in the codec that was
asked for and in no other. Must not know: streams, steps, which replica sent it.
"""

from __future__ import annotations

import numpy as np

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Refusal
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec, Encoded, Values, decode, received
from paramserver.wire.frames import BlockFrame
from paramserver.worker.errors import ProtocolError
from paramserver.worker.pull.destination import HeldBlocks


class ChecksumMismatch(ProtocolError):
    """The bytes of a block changed on the way. It is safe to ask for it again."""

    retryable = True


def copy_block(frame: BlockFrame, layout: Layout, target: Values | HeldBlocks, codec: Codec = Codec.FP32) -> None:
    """Check a block's bytes and decode them to the block's place in `target` (elements,). They must be in `codec`. An
    encoded `target` gets the bytes as they came, and so does `HeldBlocks`, which only keeps a reference.

    Raises ChecksumMismatch for damaged bytes, ProtocolError for anything else that is wrong with them."""
    if layout.holds_buffers(frame.block):
        codec = Codec.FP32
    if frame.codec is not codec:
        # Its weights would differ in bits from what other ranks compute with, and this rank after a restart.
        raise ProtocolError(
            f"block {frame.block} from a server: {frame.codec.name}, where {codec.name} was asked for",
            "is every server of a version that knows it?",
        )
    if crc32c(frame.payload) != frame.crc:
        raise ChecksumMismatch(
            f"block {frame.block} at version {frame.version} arrived damaged", "it is asked for again"
        )
    try:
        put_block(frame.block, frame.payload, layout, target, codec)
    except Refusal as refusal:
        raise ProtocolError(f"block {frame.block} from a server: {refusal.message}") from None


def put_block(
    block: int, payload: memoryview | bytes, layout: Layout, target: Values | HeldBlocks, codec: Codec
) -> None:
    """As `copy_block`, for bytes that need no checksum. Raises `Refusal` if their size is wrong."""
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
