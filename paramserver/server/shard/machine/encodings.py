"""Caches one version of a block's weights in each codec that workers request.

Encodings are not replicated state. Each is created on first use, shared by all readers, and dropped with its version.
An encoding depends only on the immutable weights and the codec, so two threads may safely create it at the same time.
"""

from __future__ import annotations

from typing import NamedTuple

from paramserver.common.checksum import crc32c
from paramserver.numerics.codecs import Codec, encode
from paramserver.numerics.types import Flat


class EncodedBlock(NamedTuple):
    """An encoded block and the CRC32C of its bytes."""

    codec: Codec
    payload: memoryview
    crc: int


class Encodings:
    """The encodings of one immutable array of weights. This class is thread-safe."""

    __slots__ = ("_made", "weights")

    def __init__(self, weights: Flat, crc: int) -> None:
        """`crc` is the CRC32C of the weights as fp32 bytes."""
        self.weights = weights
        self._made = {Codec.FP32: EncodedBlock(Codec.FP32, weights.data.cast("B"), crc)}

    def ready(self, codec: Codec) -> EncodedBlock | None:
        """Return the cached encoding, or None. The fp32 encoding is always available."""
        return self._made.get(codec)

    def make(self, codec: Codec) -> EncodedBlock:
        """Return the encoding, creating it if needed. Encoding is slow, so do not call this on the event loop."""
        encoded = self._made.get(codec)
        if encoded is None:
            payload = encode(codec, self.weights)
            encoded = self._made[codec] = EncodedBlock(codec, payload, crc32c(payload))
        return encoded
