"""`distinct` sorts by the high bits of the hashes first, which must not affect its result."""

import numpy as np
import pytest

from paramserver.numerics.tables.keys import distinct, unhashed


@pytest.mark.parametrize("size", [0, 1, 2, 1024, 1025])
@pytest.mark.parametrize("bits", [4, 18, 64])
def test_hashes_that_differ_only_in_their_low_bits_are_sorted(size, bits):
    hashes = np.random.default_rng(0).integers(2**bits, size=size, dtype=np.uint64)
    unique = distinct(unhashed(hashes))
    assert np.array_equal(unique.hashes, np.unique(hashes))
    assert np.array_equal(unique.hashes[unique.inverse], hashes)
