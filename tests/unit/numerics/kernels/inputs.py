"""Seeded inputs that are hard for the C extension, and the comparison with NumPy."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import numpy as np

from paramserver.numerics import kernels
from paramserver.numerics.codecs import Codec, Encoded, Values

CASES = int(os.environ.get("KERNEL_CASES", "40"))
"""Cases per test. `make test-sanitizers` raises it."""
SIZES = (0, 1, 15, 16, 17, 255, 256, 257, 1023, 1024, 1025, 8192, 20_011)
SPECIAL = np.array(
    [
        *(0, 1, 2, 190, 0x7FFFFF, 0x800000, 0x7F7FFFFF, 0x7F800000),  # zero, subnormals, extremes, infinity
        *(0x7F800001, 0x7FA00000, 0x7FC00000, 0x7FC12345, 0x7FFFFFFF),  # signaling and quiet NaNs
        *(0x3F808000, 0x3F818000, 0x7F7F7FFF, 0x7F7F8000),  # ties and the limit of bf16
        *(0x33000000, 0x33000001, 0x387FE000, 0x477FEFFF, 0x477FF000),  # the same for fp16
    ],
    np.uint32,
)


def cases() -> Iterator[tuple[np.random.Generator, int]]:
    """(generator, number of elements) for each case."""
    for seed in range(CASES):
        draw = np.random.default_rng(seed)
        yield draw, SIZES[seed] if seed < len(SIZES) else int(draw.integers(1, 3000))


def placed(draw: np.random.Generator, values: Any) -> Any:
    """A copy at any alignment. It ends where its allocation ends, so that AddressSanitizer sees an overrun."""
    offset = int(draw.integers(0, 8))
    copy = np.empty(offset + values.nbytes, np.uint8)[offset:].view(values.dtype)
    copy.view(np.uint8)[:] = values.view(np.uint8)
    return copy


def floats(draw: np.random.Generator, size: int) -> Any:
    """Ordinary, subnormal or arbitrary values, often mixed with special ones."""
    kind = draw.integers(4)
    if kind < 2:
        bits = draw.standard_normal(size, np.float32).view(np.uint32)
    else:
        bits = draw.integers(0, 1 << 32, size, np.uint32) & np.uint32(0xFFFFFFFF if kind == 2 else 0x800003FF)
    special = draw.random(size) < draw.choice([0, 0, 0.001, 0.5])
    signs = draw.integers(0, 2, size, np.uint32) << np.uint32(31)
    return placed(draw, np.where(special, draw.choice(SPECIAL, size) | signs, bits).view(np.float32))


def values(draw: np.random.Generator, size: int) -> Values:
    """A block in any codec."""
    codec, block = Codec(int(draw.integers(1, 4))), floats(draw, size)
    if codec is Codec.FP32:
        return block
    return Encoded(codec, placed(draw, (block.view(np.uint32) >> 16).astype(np.uint16)))


def same_with_numpy(run: Callable[[np.random.Generator, int], Any]) -> None:
    """Asserts that `run` returns equal results with and without the extension, and that it called the extension."""
    spy = mock.Mock(wraps=kernels.native)
    for seed, ((draw, size), (same_draw, _)) in enumerate(zip(cases(), cases(), strict=True)):
        with np.errstate(all="ignore"):
            with mock.patch.object(kernels, "native", spy):
                compiled = run(draw, size)
            with mock.patch.object(kernels, "native", None):
                equal = compiled == run(same_draw, size)
        assert equal, f"seed {seed}, {size} elements"
        assert spy.method_calls
        spy.reset_mock()
