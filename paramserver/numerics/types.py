"""The number formats and limits on which all arithmetic is based."""

import ctypes
from enum import IntEnum
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

Flat: TypeAlias = npt.NDArray[np.float32]
"""One-dimensional, contiguous float32."""
FLOAT = np.dtype("<f4")
RANKS_MAX = 1024
"""Per model. The memory of open sums grows with the ranks."""
BLOCK_BYTES_MAX = 2 << 20
"""Beyond 2 MiB messages only get slower, and a message must stay under the default limit of 4 MiB."""


class Codec(IntEnum):
    """An encoding of gradients, weights or log entries as little-endian floats."""

    FP32 = 1
    BF16 = 2
    """bfloat16, which has the range of float32 and 8 bits of precision."""
    FP16 = 3
    """IEEE 754 half precision: up to 65504, 11 bits of precision."""


class GradientCodec(IntEnum):
    """Lossy codecs, for gradients only. The worker adds the error to its next gradient (error feedback).

    The numbers continue those of `Codec`, because both share one field of a frame.
    """

    INT8 = 4
    """Quantization to one byte per value, with one scale per 1,024 values."""
    TOPK = 5
    """Sparsification to the 32 largest of every 1,024 values."""


def float32(value: float) -> float:
    """The nearest float32, as a Python float; beyond its range infinity."""
    return float(ctypes.c_float(value).value)
