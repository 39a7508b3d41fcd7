"""`hash_keys`, whose results the protocol page specifies."""

import numpy as np
import pytest

from paramserver import errors, hash_keys


def test_keys_are_the_signed_xxh64_of_utf_8():
    """The first two hashes are the ones that xxHash publishes."""
    assert hash_keys(["", "a"]).view(np.uint64).tolist() == [0xEF46DB3751D8E999, 0xD24EC4F1A98C6E5B]
    assert hash_keys("é") == hash_keys(b"\xc3\xa9") != hash_keys("e\u0301")


def test_keys_have_the_shape_of_the_strings():
    nested = [["a", "b", "c"], ["d", "e", "a"]]
    keys = hash_keys(nested)
    assert (keys.dtype, keys.shape, keys[1, 2], hash_keys([]).shape) == (np.int64, (2, 3), hash_keys("a"), (0,))
    assert hash_keys(np.array(nested).T).tolist() == keys.T.tolist()


@pytest.mark.parametrize("strings", [["a", 1], [None], [["a"], ["b", "c"]], "\ud800"], ids=ascii)
def test_values_that_other_languages_would_hash_differently_are_rejected(strings):
    with pytest.raises(errors.InvalidArgument):
        hash_keys(strings)
