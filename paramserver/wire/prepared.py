"""The messages of a prepared connection, on which the model and the caller's rights were checked once.

A client sends one request at a time, and the server sends one response. Both consist of little-endian u64 words, and
begin with their own size in bytes:

    request    size, flags, bounded_ms, and the lengths of the next four lists
               `wanted`: part, version and edits of each part to read
               `reported`: the parts whose replicas must report their state
               `keys`: table and number of keys, for each table with keys
               `clocks`: the lowest clock of each rank, in asynchronous training
               the hashes of those keys, in any order

    response   size, the CRC32C of the rows, age_ms
               a `PartRead` for each wanted part
               a `ReplicaReport` for each reported part
               the rows, as float32 in the order of the keys

A server that cannot serve a request responds with `DECLINED`. The client then uses gRPC, which reports the cause.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import chain
from typing import NamedTuple

import numpy as np

from paramserver.numerics.tables.keys import HASH, Hashes
from paramserver.wire.quorum_read import ReplicaReport

EXACT, LINEARIZABLE, QUORUM = 1, 2, 4
"""The flags of a request. `EXACT` asks for the given version instead of at least that version. `LINEARIZABLE` makes
the server confirm its state. With `QUORUM`, the client confirms the state from the reports instead.
"""
WORD = 8
KEYS_MAX = 1 << 18
REQUEST_BYTES_MAX = WORD * KEYS_MAX + (1 << 20)
ROWS_BYTES_MAX = 32 << 20
STREAM_ROWS_BYTES_MAX = 256 << 10
"""The limit of a response that is sent on the gRPC stream, because the connection has no lane."""
DECLINED = struct.pack("<Q", WORD)
REPORT_WORDS = len(ReplicaReport._fields)

_REQUEST_HEAD = struct.Struct("<7Q")
_RESPONSE_HEAD_WORDS = 3
_SIZE = struct.Struct("<Q")


class Request(NamedTuple):
    """A lookup in the parts that one server holds. Without `wanted`, it is only the probe of a quorum read."""

    flags: int
    bounded_ms: int
    wanted: Sequence[Sequence[int]]
    """For each part in ascending order: its number, and the lowest version and number of edits that are acceptable."""
    reported: Sequence[int]
    clocks: Sequence[int]
    keys: Sequence[tuple[int, Hashes]]
    """Pairs of a table's position and hashes, which must belong to the wanted parts."""


class PartRead(NamedTuple):
    """The state from which the rows of one part were read."""

    version: int
    newest: int
    """The highest version whose updates the rows may include. It exceeds `version` only in asynchronous training."""
    edits: int
    """The number of writes and deletions that the rows may include."""
    applied: int
    """A log index that the replica had applied before it read the rows."""


class Response(NamedTuple):
    crc: int
    age_ms: int
    parts: Sequence[Sequence[int]]
    """The fields of a `PartRead` for each wanted part."""
    reports: Sequence[Sequence[int]]
    """The fields of a `ReplicaReport` for each reported part."""
    rows: memoryview


def size_of(message: bytes | bytearray | memoryview) -> int:
    """Return the size that a message announces. `message` must have at least its first word."""
    size: int = _SIZE.unpack_from(message)[0]
    return size


def encode_request(request: Request) -> bytes:
    flags, bounded_ms, wanted, reported, clocks, keys = request
    words = [0, flags, bounded_ms, len(wanted), len(reported), len(keys), len(clocks), *chain(*wanted), *reported]
    buffers, count = [b""], 0
    for table, hashes in keys:
        words += table, len(hashes)
        buffers.append(hashes.tobytes())
        count += len(hashes)
    words += clocks
    words[0] = WORD * (len(words) + count)
    buffers[0] = struct.pack(f"<{len(words)}Q", *words)
    return b"".join(buffers)


def decode_request(data: bytes | bytearray) -> Request:
    """Return a request whose hashes are views of `data`. Raise ValueError if it is malformed."""
    if len(data) < _REQUEST_HEAD.size:
        raise ValueError(f"{len(data)} bytes are too short for a request")
    size, flags, bounded_ms, parts, reports, tables, ranks = _REQUEST_HEAD.unpack_from(data)
    reports_at = 3 * parts
    tables_at = reports_at + reports
    clocks_at = tables_at + 2 * tables
    at = _REQUEST_HEAD.size + WORD * (clocks_at + ranks)
    if size != len(data) or at > size:
        raise ValueError(f"the lengths in a request do not match its {len(data)} bytes")
    words = struct.unpack_from(f"<{clocks_at + ranks}Q", data, _REQUEST_HEAD.size)
    keys = []
    for index in range(tables_at, clocks_at, 2):
        table, count = words[index : index + 2]
        if WORD * count > size - at:
            raise ValueError(f"a request of {size} bytes cannot hold {count} more keys")
        keys.append((table, np.frombuffer(data, HASH, count, at)))
        at += WORD * count
    if at != size:
        raise ValueError(f"a request has {size - at} bytes after its keys")
    wanted = [words[index : index + 3] for index in range(0, reports_at, 3)]
    return Request(flags, bounded_ms, wanted, words[reports_at:tables_at], words[clocks_at:], keys)


def response_bytes(parts: int, reports: int, rows_bytes: int) -> int:
    """Return the size of the response to a request that is served."""
    return WORD * (_RESPONSE_HEAD_WORDS + len(PartRead._fields) * parts + REPORT_WORDS * reports) + rows_bytes


def encode_response(response: Response) -> list[memoryview]:
    """Return the buffers of a response, without copying the rows."""
    crc, age_ms, parts, reports, rows = response
    words = [0, crc, age_ms, *chain(*parts, *reports)]
    words[0] = WORD * len(words) + len(rows)
    return [memoryview(struct.pack(f"<{len(words)}Q", *words)), rows]


def decode_response(data: memoryview, parts: int, reports: int) -> Response:
    """Decode a response that has the size which `response_bytes` gives for these numbers of parts and reports."""
    part_words = len(PartRead._fields)
    reports_at = _RESPONSE_HEAD_WORDS + part_words * parts
    count = reports_at + REPORT_WORDS * reports
    words = struct.unpack_from(f"<{count}Q", data)
    return Response(
        words[1],
        words[2],
        [words[at : at + part_words] for at in range(_RESPONSE_HEAD_WORDS, reports_at, part_words)],
        [words[at : at + REPORT_WORDS] for at in range(reports_at, count, REPORT_WORDS)],
        data[WORD * count :],
    )
