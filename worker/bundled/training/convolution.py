"""Implements the forward and backward passes of convolution and max pooling, on NumPy or CuPy.

Images have the shape [n, height, width, channels]. A convolution and its two gradients are each one matrix product over
windows laid out as rows ("im2col"). This takes side * side times the input's memory, but runs at BLAS speed.

Results are deterministic and have the dtype of the operands. Overlapping windows are added in a fixed order, so a GPU
needs no atomic addition.
"""

from __future__ import annotations

from typing import Any

Array = Any
"""A NumPy or CuPy array, depending on the module passed as `xp`."""


def windows(xp: Any, images: Array, side: int, margin: int) -> Array:
    """Return every side x side window of the images as a row, after padding them with `margin` zeros.

    The result has the shape [n * h' * w', side * side * channels], where h' = height + 2 * margin - side + 1.
    """
    count, height, width, channels = images.shape
    if margin:
        padded = xp.zeros((count, height + 2 * margin, width + 2 * margin, channels), dtype=images.dtype)
        padded[:, margin : margin + height, margin : margin + width] = images
    else:
        padded = xp.ascontiguousarray(images)
    down, across = height + 2 * margin - side + 1, width + 2 * margin - side + 1
    by_image, by_row, by_column, by_channel = padded.strides
    view = xp.lib.stride_tricks.as_strided(
        padded,
        shape=(count, down, across, side, side, channels),
        strides=(by_image, by_row, by_column, by_row, by_column, by_channel),
    )
    # The windows overlap in the view, so reshape makes a copy. The matrix product reads that copy.
    return view.reshape(count * down * across, side * side * channels)


def overlapped(xp: Any, rows: Array, shape: tuple[int, int, int, int], side: int, margin: int) -> Array:
    """Add each window back at its position, giving images of `shape`. This is the transpose of `windows`."""
    count, height, width, channels = shape
    down, across = height + 2 * margin - side + 1, width + 2 * margin - side + 1
    parts = rows.reshape(count, down, across, side, side, channels)
    padded = xp.zeros((count, height + 2 * margin, width + 2 * margin, channels), dtype=rows.dtype)
    for top in range(side):
        for left in range(side):
            padded[:, top : top + down, left : left + across] += parts[:, :, :, top, left]
    return padded[:, margin : margin + height, margin : margin + width]


def _quarters(images: Array) -> list[tuple[slice, slice, slice]]:
    """Return a slice for each of the four positions in a 2 x 2 pool. An odd last row or column is dropped."""
    height, width = images.shape[1] // 2 * 2, images.shape[2] // 2 * 2
    return [(slice(None), slice(top, height, 2), slice(left, width, 2)) for top in (0, 1) for left in (0, 1)]


def pooled(xp: Any, images: Array) -> Array:
    """Return the maximum of each 2 x 2 pool, with the shape [n, height // 2, width // 2, channels]."""
    first, second, third, fourth = (images[place] for place in _quarters(images))
    return xp.maximum(xp.maximum(first, second), xp.maximum(third, fourth))


def unpooled(xp: Any, upstream: Array, images: Array, largest: Array) -> Array:
    """Compute the backward pass of `largest = pooled(images)`.

    Each pool's gradient goes to its largest value, or to the first of several equal values.
    """
    result = xp.zeros(images.shape, dtype=images.dtype)
    free = xp.ones(upstream.shape, dtype=bool)
    for place in _quarters(images):
        hit = (images[place] == largest) & free
        result[place] = upstream * hit
        free &= ~hit
    return result
