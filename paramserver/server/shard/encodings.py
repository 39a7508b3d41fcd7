"""One version of a block's weights, encoded in each codec that a worker wants.

Owns the encodings. They are no part of the state: each is made when it is first asked for, once for all readers, and
dropped with the version. Invariant: an encoding depends on the weights and the codec alone, so it does not matter which
replica or thread makes it, or whether two do at once; weights are never written. Must not know:
versions, streams.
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
    """Of weights that are never written again. Any thread may use it at any time."""

    __slots__ = ("_made", "weights")

    def __init__(self, weights: Flat, crc: int) -> None:
        """`crc`: of the fp32 bytes."""
        self.weights = weights
        self._made = {Codec.FP32: EncodedBlock(Codec.FP32, weights.data.cast("B"), crc)}

    def ready(self, codec: Codec) -> EncodedBlock | None:
        """The encoding, if it was made. fp32 always is: it is the weights themselves."""
        return self._made.get(codec)

    def make(self, codec: Codec) -> EncodedBlock:
        """The encoding, made now if it is missing. That takes long: call it on a worker thread, not on an event
        loop."""
        encoded = self._made.get(codec)
        if encoded is None:
            payload = encode(codec, self.weights)
            encoded = self._made[codec] = EncodedBlock(codec, payload, crc32c(payload))
        return encoded
