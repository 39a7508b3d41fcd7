"""Combining the CRCs of two buffers."""

from __future__ import annotations

import random

from paramserver.common.checksum import crc32c, joined_crc32c


def test_joined_crc_equals_crc_of_concatenated_buffers() -> None:
    rng = random.Random(5)
    for length in (0, 1, 2, 7, 8, 4095, 4096, 65_537, *(rng.randrange(1 << 18) for _ in range(40))):
        first, second = rng.randbytes(rng.randrange(200)), rng.randbytes(length)
        assert joined_crc32c(crc32c(first), crc32c(second), length) == crc32c(first + second), (len(first), length)
