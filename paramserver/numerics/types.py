"""Defines the array types, codecs and size limits that the numerical code shares."""

import ctypes
from enum import IntEnum
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

Flat: TypeAlias = npt.NDArray[np.float32]
"""A one-dimensional, contiguous float32 array."""
FLOAT = np.dtype("<f4")
RANKS_MAX = 1024
"""The maximum number of ranks per model. The memory that a server needs to sum gradients grows with the ranks."""
BLOCK_BYTES_MAX = 2 << 20
"""The maximum size of a block, the slice of a model that is sent as one message.

Larger messages are slower, and a message must stay below gRPC's default limit of 4 MiB.
"""


class Codec(IntEnum):
    """An encoding of gradients, weights or log entries as little-endian floats."""

    FP32 = 1
    BF16 = 2
    """bfloat16, which has the range of float32 and 8 bits of precision."""
    FP16 = 3
    """IEEE 754 half precision, which has a maximum of 65504 and 11 bits of precision."""


class GradientCodec(IntEnum):
    """Lossy codecs, for gradients only. The worker adds the compression error to its next gradient (error feedback).

    The values do not overlap those of `Codec`, because one field of a network message holds either kind.
    """

    INT8 = 4
    """Quantization to one byte per value, with one scale per 1,024 values."""
    TOPK = 5
    """Sparsification to the 32 largest of every 1,024 values."""


FLOAT_MAX = float.fromhex("0x1.fffffep+127")
"""The largest finite float32."""


def float32(value: float) -> float:
    """Round to the nearest float32 and return it as a Python float. A value outside the range becomes infinite."""
    return float(ctypes.c_float(value).value)
