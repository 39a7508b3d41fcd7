"""Hashes strings to the keys of embedding tables. `docs/protocol.md` specifies the hash, so it must never change."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
from xxhash import xxh64_intdigest

from paramserver.errors import InvalidArgument


def hash_keys(strings: Any) -> npt.NDArray[np.int64]:
    """Hash string features to the keys of an embedding table.

    A key is the XXH64 hash with seed 0 of the string's UTF-8 bytes, as a signed integer. Unlike Python's `hash()`, it
    is the same in every process, release and language. If several fields share a table, include the field's name, as in
    `"site=example.org"`.

    Args:
        strings: A `str` or `bytes`, or nested lists or an array of them, of any shape.

    Returns:
        An int64 array of the same shape.

    Raises:
        InvalidArgument: A value is not a string or is not valid Unicode, or nested lists differ in length.
    """
    values = np.asarray(strings, dtype=object)
    hashes = np.fromiter(map(xxh64_intdigest, map(_encoded, values.flat)), np.uint64, values.size)
    return hashes.view(np.int64).reshape(values.shape)


def _encoded(value: object) -> bytes:
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError:
            raise InvalidArgument(f"the string {value!r} is not valid Unicode", "pass its bytes instead") from None
    if isinstance(value, bytes):
        return value
    hint = "convert it with str(), and give nested lists equal lengths"
    raise InvalidArgument(f"hash_keys() expected strings, but received {value!r}", hint)
