"""Serializes a `RowStore` as chunks for a data group's snapshot, and restores it.

The format is little-endian and contains, in order:

    the header `_HEAD`
    for each set of weights that the last step replaced: a u64 count, the hashes and the weights
    for each step in the eviction log: a u64 step, a u64 count and the hashes
    pages of rows, each after its u32 length, up to the page that has no successor
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import astuple

import numpy as np

from paramserver.common.checksum import Buffer
from paramserver.numerics.tables.keys import HASH, Hashes, check_hashes
from paramserver.numerics.tables.pages import PAGE_BYTES, Page
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT
from paramserver.server.shard.machine.tables.store.row_store import PartView, RowStore
from paramserver.server.shard.machine.tables.store.state import OldWeights, PartCounters

# The fields are: step, fingerprint, first step of the eviction log, length of that log, number of sets of old weights
# (-1 before the first step), and the counters.
_HEAD = struct.Struct("<QQQQq6Q")
_NUMBER = struct.Struct("<Q")
_LENGTH = struct.Struct("<I")


def dump(view: PartView) -> Iterator[Buffer]:
    """Yield the chunks of a view that has no other reader, and then close the view. Raises `ViewLost`."""
    with view:
        previous = -1 if view.previous is None else len(view.previous)
        log = (view.evictions_from, len(view.evictions))
        yield _HEAD.pack(view.step, view.fingerprint, *log, previous, *astuple(view.counters))
        for old in view.previous or ():
            yield _NUMBER.pack(len(old.hashes)) + old.hashes.tobytes()
            yield np.ascontiguousarray(old.weights).reshape(-1).view(np.uint8).data
        for step, hashes in view.evictions:
            yield _NUMBER.pack(step) + _NUMBER.pack(len(hashes)) + hashes.tobytes()
        for page in view.drain():
            buffers = page.buffers()
            yield _LENGTH.pack(sum(map(len, buffers)))
            yield from buffers


def restore(spec: TableSpec, buckets: range, take: Callable[[int], bytes], *, revised: bool = True) -> RowStore:
    """Rebuild the store that `dump` wrote. `take(n)` returns the next n bytes. Raises ValueError for corrupt data."""

    def number() -> int:
        return int(_NUMBER.unpack(take(_NUMBER.size))[0])

    def hashes() -> Hashes:
        found = np.frombuffer(take(8 * number()), HASH)
        check_hashes(spec, found, buckets)
        if not len(found):
            raise ValueError(f"table {spec.name!r}: the snapshot has an empty list of keys")
        return found

    def old_weights() -> OldWeights:
        keys = hashes()
        return OldWeights(keys, np.frombuffer(take(4 * len(keys) * spec.dim), FLOAT).reshape(-1, spec.dim))

    step, fingerprint, evictions_from, evictions, previous, *counters = _HEAD.unpack(take(_HEAD.size))
    store = RowStore(spec, buckets, step, revised=revised)
    store.previous = None if previous < 0 else tuple(old_weights() for _ in range(previous))
    store.evictions.first_step = evictions_from
    for _ in range(evictions):
        store.evictions.add(number(), hashes())
    more = True
    while more:
        (length,) = _LENGTH.unpack(take(_LENGTH.size))
        if length > 2 * PAGE_BYTES:
            raise ValueError(f"table {spec.name!r}: the snapshot has a page of {length} bytes")
        page = Page.decode(spec, take(length))
        store.load(page)
        more = page.next is not None
    if (store.fingerprint, store.counters.rows) != (fingerprint, counters[0]):
        raise ValueError(f"table {spec.name!r}: the rows in the snapshot do not match their fingerprint")
    store.counters = PartCounters(*counters)
    return store
