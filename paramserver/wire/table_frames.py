"""The binary formats of gradient rows and lookup keys for embedding tables.

One message covers all tables of a model, restricted to the rows that one Raft group stores.

A message of gradient rows starts with one little-endian i64 per table. This number is the length in bytes of that
table's rows (its batch), or -1 if the table has no gradient. The batches follow, each padded to a multiple of 8 bytes.
A rank's contribution and the merged update in the log both use this format.

Lookup keys start with one u64 count per table. The key hashes of all tables follow.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from paramserver.model.spec import BLOCK_BYTES_MIN, TABLES_MAX
from paramserver.numerics.tables.batches import RowGradients, rows_in
from paramserver.numerics.tables.keys import HASH, Hashes, check_hashes
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT

STEP_BYTES_MAX = 256 << 20
"""The most bytes of keys and gradients that one rank may push per step, counting distinct rows of all tables."""
CONTRIBUTION_BYTES_MAX = STEP_BYTES_MAX + 16 * TABLES_MAX + BLOCK_BYTES_MIN
"""STEP_BYTES_MAX plus room for the lengths and the padding."""
LOOKUP_KEYS_MAX = 1 << 17
LOOKUP_BYTES_MAX = 8 << 20
"""The limits on the keys in one request and on the rows in its response. The client splits larger lookups."""

Bytes: TypeAlias = bytes | memoryview
Batches: TypeAlias = Sequence[RowGradients | None]
"""One batch per table of the model. None means that the table has no gradient, so its optimizer does not count the
step.
"""

_ABSENT = -1
_WORD = 8
_NO_HASHES: Hashes = np.empty(0, HASH)


def pack(batches: Batches) -> list[Bytes]:
    """Return the buffers that encode the batches, without copying the rows."""
    buffers: list[Bytes] = []
    sizes = []
    for batch in batches:
        own = batch.buffers() if batch else []
        size = sum(map(len, own))
        sizes.append(_ABSENT if batch is None else size)
        buffers += [*own, bytes(-size % _WORD)]
    return [struct.pack(f"<{len(sizes)}q", *sizes), *buffers]


def unpack(tables: Sequence[TableSpec], buckets: Sequence[range], data: memoryview) -> list[RowGradients | None]:
    """Return the batches as views of `data`. Raise ValueError unless each is sorted and within its `buckets`."""
    spans = _spans(tables, data, len(data))
    return [
        None if span is None else RowGradients.decode(table, data[span], owned)
        for table, owned, span in zip(tables, buckets, spans, strict=True)
    ]


def unpack_pieces(
    tables: Sequence[TableSpec], buckets: Sequence[range], pieces: Sequence[Bytes]
) -> list[list[RowGradients] | None]:
    """Decode data that arrived in several pieces, as `unpack` would after joining them.

    Each table's batch is returned as a list of consecutive parts. A gradient row is copied only if it spans two pieces.
    """
    if len(pieces) == 1:
        whole = unpack(tables, buckets, memoryview(pieces[0]))
        return [None if batch is None else [batch] * bool(batch) for batch in whole]
    views, ends = [memoryview(piece) for piece in pieces], list(accumulate(map(len, pieces), initial=0))

    def read(start: int, stop: int) -> memoryview:
        numbers = range(bisect_right(ends, start) - 1, min(bisect_left(ends, stop), len(views)))
        parts = [views[number][max(0, start - ends[number]) : stop - ends[number]] for number in numbers]
        return parts[0] if len(parts) == 1 else memoryview(b"".join(parts))

    def batches(table: TableSpec, owned: range, span: slice) -> list[RowGradients]:
        if span.start == span.stop:
            return []
        count, size = rows_in(table, span.stop - span.start), 4 * table.dim
        first = span.start + _WORD * count
        last = first + size * count
        hashes, counts = np.frombuffer(read(span.start, first), HASH), np.frombuffer(read(last, span.stop), "u1")
        check_hashes(table, hashes, owned)
        inner = {(end - first + up) // size for end in ends if first < end < last for up in (0, size - 1)}
        return [
            RowGradients(
                hashes[start:stop],
                np.frombuffer(read(first + size * start, first + size * stop), FLOAT).reshape(-1, table.dim),
                counts[start:stop] if table.counted else None,
            )
            for start, stop in pairwise(sorted({0, count, *inner}))
        ]

    spans = _spans(tables, read(0, _WORD * len(tables)), ends[-1])
    return [
        None if span is None else batches(table, owned, span)
        for table, owned, span in zip(tables, buckets, spans, strict=True)
    ]


def _spans(tables: Sequence[TableSpec], head: memoryview, total: int) -> list[slice | None]:
    """Return the position of each table's batch in a message of `total` bytes that starts with `head`.

    Raise ValueError if the lengths are inconsistent.
    """
    at = _WORD * len(tables)
    if total < at:
        raise ValueError(f"{total} bytes cannot hold the lengths of {len(tables)} tables")
    spans: list[slice | None] = []
    for table, size in zip(tables, struct.unpack_from(f"<{len(tables)}q", head), strict=True):
        if not _ABSENT <= size <= total - at:
            raise ValueError(f"table {table.name!r} has a length of {size} bytes, and {total - at} are left")
        spans.append(None if size == _ABSENT else slice(at, at + size))
        at += 0 if size == _ABSENT else size + -size % _WORD
    if at != total:
        raise ValueError(f"the tables have {at} bytes, not {total}")
    return spans


def cut(buffers: Iterable[Bytes], size: int, *, head: int = 0, tail: int = 0) -> list[npt.NDArray[np.uint8]]:
    """Copy the buffers into pieces of `size` bytes, each with `head` spare bytes before and `tail` after."""
    sources = [memoryview(buffer) for buffer in buffers if len(buffer)]
    left, pieces, room = sum(map(len, sources)), [], memoryview(b"")
    for source in sources:
        while source:
            if not room:
                pieces.append(np.empty(head + min(size, left) + tail, np.uint8))
                room = pieces[-1].data[head : head + min(size, left)]
            count = min(len(room), len(source))
            room[:count] = source[:count]
            room, source, left = room[count:], source[count:], left - count
    return pieces


def joined(pieces: Sequence[Bytes]) -> memoryview:
    """Return the pieces as one aligned buffer. A single aligned piece is not copied."""
    if len(pieces) == 1 and np.frombuffer(pieces[0], HASH, len(pieces[0]) // _WORD).flags.aligned:
        return memoryview(pieces[0])
    return np.concatenate([np.frombuffer(piece, np.uint8) for piece in pieces]).data


def pack_keys(hashes: Sequence[Hashes]) -> bytes:
    """Encode lookup keys. `hashes` has one array per table of the model."""
    counts = struct.pack(f"<{len(hashes)}Q", *map(len, hashes))
    return b"".join([counts, *(one.data for one in hashes if len(one))])


def unpack_keys(tables: int, data: bytes) -> list[Hashes]:
    """Decode lookup keys into one array of hashes per table. Raise ValueError if the data is malformed."""
    at = _WORD * tables
    counts = struct.unpack_from(f"<{tables}Q", data) if len(data) >= at else ()
    if len(counts) != tables or at + _WORD * sum(counts) != len(data):
        raise ValueError(f"{len(data)} bytes are not the keys of {tables} tables")
    hashes = [_NO_HASHES] * tables
    for position, count in enumerate(counts):
        if count:
            hashes[position], at = np.frombuffer(data, HASH, count, at), at + _WORD * count
    return hashes
