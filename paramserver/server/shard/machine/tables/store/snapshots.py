"""Serializes a `RowStore` as chunks for a data group's snapshot, and restores it.

The format is little-endian and contains, in order:

    the header `_HEAD`
    for each set of weights that the last step replaced: a u64 count, the hashes and the weights
    for each step in the eviction log: a u64 step, a u64 count and the hashes
    pages of rows, each after its u32 length, up to the page that has no successor

With `_UNDO_FOLLOWS` in the header, the record that undoes the last step follows. It replaces the sets of old weights:

    the header `_UNDO`
    for each set of rows that the last step replaced: a u64 count, the hashes, the i64 steps and the complete rows
    the i64 numbers of the admission filter's changed blocks, and then their old contents
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import astuple

import numpy as np

from paramserver.common.checksum import Buffer
from paramserver.numerics.tables.keys import HASH, Hashes, check_hashes
from paramserver.numerics.tables.pages import PAGE_BYTES, STEP, Page
from paramserver.numerics.tables.spec import COUNTERS_PER_BLOCK, TableSpec
from paramserver.numerics.types import FLOAT
from paramserver.server.shard.machine.tables.store.row_store import PartView, RowStore
from paramserver.server.shard.machine.tables.store.state import OldRows, OldWeights, PartCounters, Undo

# The fields are: step, fingerprint, first step of the eviction log, length of that log, number of sets of old weights
# (-1 before the first step), and the counters.
_HEAD = struct.Struct("<QQQQq6Q")
_UNDO_FOLLOWS = -2
"""This value replaces the number of sets of old weights."""
# The fields are: fingerprint, number of sets of rows, whether the last set was evicted, number of filter blocks, and
# the counters.
_UNDO = struct.Struct("<QQ?Q6Q")
_NUMBER = struct.Struct("<Q")
_LENGTH = struct.Struct("<I")


def dump(view: PartView) -> Iterator[Buffer]:
    """Yield the chunks of a view that has no other reader, and then close the view. Raises `ViewLost`."""
    with view:
        undo, old_weights = view.undo, view.previous or ()
        previous = -1 if view.previous is None else len(old_weights)
        if undo is not None:
            previous, old_weights = _UNDO_FOLLOWS, ()
        log = (view.evictions_from, len(view.evictions))
        yield _HEAD.pack(view.step, view.fingerprint, *log, previous, *astuple(view.counters))
        for old in old_weights:
            yield _NUMBER.pack(len(old.hashes)) + old.hashes.tobytes()
            yield np.ascontiguousarray(old.weights).reshape(-1).view(np.uint8).data
        for step, hashes in view.evictions:
            yield _NUMBER.pack(step) + _NUMBER.pack(len(hashes)) + hashes.tobytes()
        for page in view.drain():
            buffers = page.buffers()
            yield _LENGTH.pack(sum(map(len, buffers)))
            yield from buffers
        if undo is not None:
            yield from _dump_undo(undo)


def _dump_undo(undo: Undo) -> Iterator[Buffer]:
    blocks = 0 if undo.blocks is None else len(undo.blocks[0])
    yield _UNDO.pack(undo.fingerprint, len(undo.rows), undo.evicted, blocks, *astuple(undo.counters))
    for old in undo.rows:
        yield _NUMBER.pack(len(old.hashes)) + old.hashes.tobytes() + old.steps.tobytes()
        if len(old.hashes):
            yield np.ascontiguousarray(old.values).reshape(-1).view(np.uint8).data
    if undo.blocks is not None:
        yield undo.blocks[0].astype(STEP).tobytes() + undo.blocks[1].tobytes()


def _restore_undo(store: RowStore, take: Callable[[int], bytes]) -> Undo:
    """Read an undo record. Row numbers differ between replicas, so they are looked up in the restored store."""
    spec = store.spec
    fingerprint, sets, evicted, blocks, *counters = _UNDO.unpack(take(_UNDO.size))
    undo = Undo(PartCounters(*counters), fingerprint, evicted=evicted)
    for _ in range(sets):
        (count,) = _NUMBER.unpack(take(_NUMBER.size))
        hashes, steps = np.frombuffer(take(8 * count), HASH).copy(), np.frombuffer(take(8 * count), STEP)
        check_hashes(spec, hashes, store.buckets)
        values = np.frombuffer(take(4 * count * spec.width), FLOAT).reshape(count, spec.width)
        undo.rows.append(OldRows(store.arrays.index.find(hashes), hashes, steps, values))
    numbers = np.frombuffer(take(8 * blocks), STEP)
    contents = np.frombuffer(take(COUNTERS_PER_BLOCK * blocks), np.uint8).reshape(blocks, COUNTERS_PER_BLOCK)
    if (evicted and not sets) or ((numbers < 0) | (numbers >= len(store.filter.blocks))).any():
        raise ValueError(f"table {spec.name!r}: the snapshot has an invalid undo record")
    undo.blocks = (numbers, contents) if blocks else None
    return undo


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
    if previous == _UNDO_FOLLOWS:
        store.undo = _restore_undo(store, take)
        store.previous = store.undo.old_weights(spec.dim)
    return store
