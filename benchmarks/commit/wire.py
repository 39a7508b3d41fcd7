"""The message formats of the benchmark's client and server, sent as raw bytes over gRPC.

A command message has a count, one header per command (number, length, CRC32C), and then the payloads. A response has
one byte for the outcome, followed by the numbers of the commands with that outcome.
"""

from __future__ import annotations

import json
import struct
from array import array
from collections.abc import Iterator, Sequence
from typing import Any

SERVICE = "benchmarks.v1.Commit"
MESSAGE_BYTES_MAX = (4 << 20) + (64 << 10)
_COUNT = struct.Struct("<I")
_ROW = struct.Struct("<QII")

COMMITTED = 1
REFUSED = 2
"""The command had no effect, because this node is busy or is not the leader."""
UNKNOWN = 3
LEADING = 4
"""Announces that the sender is the leader and is ready to serve. The message holds its term, not command numbers."""


def encode_commands(first: int, payloads: Sequence[bytes], crcs: Sequence[int]) -> bytes:
    """Encode commands as one message, numbering them from `first`."""
    rows = [
        _ROW.pack(first + at, len(payload), crc) for at, (payload, crc) in enumerate(zip(payloads, crcs, strict=True))
    ]
    return b"".join([_COUNT.pack(len(payloads)), *rows, *payloads])


def decode_commands(data: bytes) -> Iterator[tuple[int, memoryview, int]]:
    """Yield the number, payload and CRC32C of each command."""
    view = memoryview(data)
    (count,) = _COUNT.unpack_from(data)
    at = _COUNT.size + count * _ROW.size
    for number, length, crc in _ROW.iter_unpack(view[_COUNT.size : at]):
        yield number, view[at : at + length], crc
        at += length


def encode_response(kind: int, numbers: array[int]) -> bytes:
    return bytes((kind,)) + numbers.tobytes()


def decode_response(data: bytes) -> tuple[int, array[int]]:
    numbers = array("Q")
    numbers.frombytes(memoryview(data)[1:])
    return data[0], numbers


def to_json(value: dict[str, Any]) -> bytes:
    return json.dumps(value).encode()


def from_json(data: bytes) -> dict[str, Any]:
    result: dict[str, Any] = json.loads(data)
    return result
