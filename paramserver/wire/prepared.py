"""The messages of a prepared connection, on which the model and the caller's rights were checked once.

A client sends one request at a time, and the server sends one response. Both consist of little-endian u64 words, and
begin with their own size in bytes:

    request    size, flags, bounded_ms, and the lengths of the next three lists
               `wanted`: part, lowest version and lowest number of edits, for each part
               `keys`: table and number of keys, for each table with keys
               `clocks`: the lowest clock of each rank, in asynchronous training
               the hashes of the keys, in any order

    response   size, the CRC32C of the rows, age_ms
               a `PartRead` for each part, unless the request is a `PROBE`
               a `ReplicaReport` for each part, if the request is a `PROBE` or has the flag `QUORUM`
               the rows, as float32 in the order of the keys

A server that cannot serve a request responds with `DECLINED`. The client then uses gRPC, which reports the cause.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from paramserver.numerics.tables.keys import HASH, Hashes
from paramserver.wire.quorum_read import ReplicaReport

EXACT, LINEARIZABLE, QUORUM, PROBE = 1, 2, 4, 8
"""The flags of a request. `EXACT` asks for the given version instead of at least that version. `LINEARIZABLE` makes
the server confirm its state. With `QUORUM`, the client confirms the state from the reports instead, and sends a
`PROBE` to a second replica.
"""
WORD = 8
KEYS_MAX = 1 << 18
LIST_MAX = 4096
"""The most parts, tables or ranks in a request."""
REQUEST_BYTES_MAX = WORD * KEYS_MAX + (1 << 20)
ROWS_BYTES_MAX = 32 << 20
STREAM_ROWS_BYTES_MAX = 256 << 10
"""The limit of a response that is sent on the gRPC stream, because the connection has no lane."""
DECLINED = struct.pack("<Q", WORD)
RESPONSE_HEAD = struct.Struct("<3Q")

_REQUEST_HEAD = struct.Struct("<6Q")
_SIZE = struct.Struct("<Q")
_WANTED = struct.Struct("<3Q")
_PART_READ = struct.Struct("<4Q")
_REPORT = struct.Struct(f"<{len(ReplicaReport._fields)}Q")


class Request(NamedTuple):
    """A lookup in the parts that one server holds."""

    flags: int
    bounded_ms: int
    wanted: Sequence[tuple[int, ...]]
    """For each part in ascending order: its number, and the lowest version and number of edits that are acceptable."""
    clocks: tuple[int, ...]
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


def size_of(message: bytes | bytearray | memoryview) -> int:
    """Return the size that a message announces. `message` must have at least its first word."""
    size: int = _SIZE.unpack_from(message)[0]
    return size


@lru_cache(maxsize=256)
def _words(count: int) -> struct.Struct:
    return struct.Struct(f"<{count}Q")


def encode_request(
    flags: int,
    bounded_ms: int,
    wanted: Sequence[tuple[int, ...]],
    clocks: Sequence[int],
    keys: Sequence[tuple[int, Hashes]],
) -> bytes:
    """Encode the fields of a `Request`. The hashes must be contiguous."""
    words = [0, flags, bounded_ms, len(wanted), len(keys), len(clocks)]
    for part in wanted:
        words += part
    buffers: list[Any] = [b""]
    count = 0
    for table, hashes in keys:
        words += table, len(hashes)
        buffers.append(hashes)
        count += len(hashes)
    words += clocks
    words[0] = WORD * (len(words) + count)
    buffers[0] = _words(len(words)).pack(*words)
    return b"".join(buffers)


def encode_probe(parts: Sequence[int]) -> bytes:
    return encode_request(PROBE, 0, [(part, 0, 0) for part in parts], (), ())


def decode_request(data: bytes | bytearray) -> Request:
    """Return a request whose hashes are views of `data`. Raise ValueError if it is malformed."""
    if len(data) < _REQUEST_HEAD.size:
        raise ValueError(f"{len(data)} bytes are too short for a request")
    size, flags, bounded_ms, parts, tables, ranks = _REQUEST_HEAD.unpack_from(data)
    tables_at = _REQUEST_HEAD.size + _WANTED.size * parts
    at = tables_at + WORD * (2 * tables + ranks)
    if size != len(data) or at > size or max(parts, tables, ranks) > LIST_MAX:
        raise ValueError(f"the lengths in a request do not match its {len(data)} bytes")
    words, keys = _words(2 * tables + ranks).unpack_from(data, tables_at), []
    for index in range(0, 2 * tables, 2):
        count = words[index + 1]
        if WORD * count > size - at:
            raise ValueError(f"a request of {size} bytes cannot hold {count} more keys")
        keys.append((words[index], np.frombuffer(data, HASH, count, at)))
        at += WORD * count
    if at != size:
        raise ValueError(f"a request has {size - at} bytes after its keys")
    wanted = list(_WANTED.iter_unpack(data[_REQUEST_HEAD.size : tables_at]))
    return Request(flags, bounded_ms, wanted, words[2 * tables :], keys)


def response_bytes(parts: int, *, quorum: bool) -> int:
    """Return the size of a response without its rows."""
    return RESPONSE_HEAD.size + parts * (_PART_READ.size + (_REPORT.size if quorum else 0))


def probed_bytes(parts: int) -> int:
    """Return the size of the response to a probe."""
    return RESPONSE_HEAD.size + parts * _REPORT.size


def encode_response(crc: int, age_ms: int, states: Sequence[Sequence[int]], rows: memoryview) -> list[memoryview]:
    """Return the buffers of a response, without copying the rows. `states` has its `PartRead`s and then its reports."""
    words = [0, crc, age_ms]
    for state in states:
        words += state
    words[0] = WORD * len(words) + len(rows)
    return [memoryview(_words(len(words)).pack(*words)), rows]


def decode_parts(response: memoryview, parts: int) -> list[PartRead]:
    own = response[RESPONSE_HEAD.size : RESPONSE_HEAD.size + parts * _PART_READ.size]
    return list(map(PartRead._make, _PART_READ.iter_unpack(own)))


def decode_reports(response: bytes | memoryview, parts: int, *, end: int) -> list[ReplicaReport]:
    """Decode the reports, which end at the offset `end`."""
    return list(map(ReplicaReport._make, _REPORT.iter_unpack(response[end - parts * _REPORT.size : end])))
