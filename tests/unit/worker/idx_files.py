"""Writes small data sets in MNIST's IDX format."""

from __future__ import annotations

import struct
from pathlib import Path

import numpy as np
import numpy.typing as npt

from paramserver.worker.bundled.data import idx


def packed(values: npt.NDArray[np.uint8]) -> bytes:
    return struct.pack(f">4B{values.ndim}I", 0, 0, 8, values.ndim, *values.shape) + values.tobytes()


def write(
    directory: Path,
    pixels: npt.NDArray[np.uint8],
    labels: npt.NDArray[np.uint8],
    held_out: int,
) -> None:
    """Write the four files of a data set. The held-out files repeat the first `held_out` training rows."""
    for (images_name, labels_name), count in zip(idx.FILES.values(), (len(labels), held_out), strict=True):
        (directory / images_name).write_bytes(packed(pixels[:count]))
        (directory / labels_name).write_bytes(packed(labels[:count]))
