"""Caches the deduplicated keys of a lookup for the following push, which usually has the same keys."""

from __future__ import annotations

from weakref import WeakKeyDictionary

import numpy as np

from paramserver.common.checksum import digest
from paramserver.numerics.tables.keys import Distinct, Keys, distinct
from paramserver.numerics.tables.spec import TableSpec

KEYS_MIN, KEYS_MAX = 1 << 10, 1 << 20
"""The range of key counts that is cached. Fewer keys are cheap to deduplicate, and more would use too much memory."""

_last: WeakKeyDictionary[TableSpec, tuple[bytes, Distinct]] = WeakKeyDictionary()


def distinct_again(table: TableSpec, keys: Keys) -> Distinct:
    """Return `distinct(keys)`, reusing the last result if possible. Keys are compared by content, because the caller
    may have refilled the same array.
    """
    if not KEYS_MIN <= keys.size <= KEYS_MAX:
        return distinct(keys)
    flat = np.ascontiguousarray(keys).reshape(-1)
    content, last = digest([flat.data]), _last.get(table)
    if last is None or last[0] != content:
        last = _last[table] = content, distinct(flat)
    return last[1]
