"""Encode and verify log records. Each record is a 64-byte header followed by a payload (W1 verifiable-records).

The log consists of numbered files called *segments*. Records are written to a segment in *batches*.

The header's checksum is seeded with the record's segment number and offset, so it is valid only at that location. A
reader therefore never accepts a stale record in a recycled file, or a record that the disk wrote to the wrong place
(bug: recycled_records_verify).

For example, the file of segment 3 is recycled as segment 9 without being erased. Its old record at offset 4096 is still
intact, but was checksummed for (3, 4096). The reader checks it against (9, 4096) and rejects it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Payload
from paramserver.consensus.storage.errors import UnknownFormat

MAGIC = b"PSWL"
FORMAT_VERSION = 2
# The fields are magic, version, kind, detail, zero, group, payload length, term, index, segment, offset, batch, payload
# CRC and header CRC.
HEADER = struct.Struct("<4sBBBBIIQQQQQII")
HEADER_BYTES = HEADER.size
_PLACE = struct.Struct("<QQ")
_PLACED = struct.Struct("<QQ4sBBBBIIQQQQQI")
"""The input of the header's CRC: the segment number and offset, followed by the header without that CRC."""
_PLACE_AT = 32
_CRC = struct.Struct("<I")
PAYLOAD_BYTES_MAX = 2**32 - 1
JOIN_BYTES_MAX = 16 << 10
"""Payloads up to this size are copied into one buffer with their headers."""


class Kind(IntEnum):
    BATCH = 1
    """The first record of a batch. It holds the batch's size and the number of the last batch known to be durable."""
    HEAD = 2
    """The table of all groups' state at the start of a segment."""
    SNAPSHOT = 3
    """The metadata of a durable snapshot file.

    The record's `detail` field is 1 if the log contained the snapshot's last entry. The entries after the snapshot are
    then kept.
    """
    HARD_STATE = 4
    ENTRY = 5
    """A log entry. It replaces the group's earlier entries at or above its index. `detail` is the `EntryKind`."""
    COPY = 6
    """A copy of an existing entry at a new location. Unlike ENTRY, it does not affect entries with a higher index."""
    INDEX = 7
    """The last record of a batch. It lists the batch's records."""
    CREATE = 8
    """The creation of a replica whose ID is `index`. The payload holds that ID and the initial configuration."""
    TOMBSTONE = 9
    """The deletion of the replica whose ID is `index`. All data of that replica is discarded."""
    MARK = 10
    """Sets the group's `Mark` flags to `detail`. The flags record what the replica may have lost.

    If they include FORGETFUL (acknowledged entries may be lost), the snapshot and entries are discarded.
    """


@dataclass(frozen=True, slots=True)
class Record:
    """A record to be written. `crc` is the CRC32C of `payload`."""

    kind: Kind
    group: int = 0
    term: int = 0
    index: int = 0
    detail: int = 0
    payload: Payload = b""
    crc: int = 0


@dataclass(frozen=True, slots=True)
class Header:
    """A record header with a valid checksum. `offset` is the header's position in the segment, in bytes."""

    kind: Kind
    detail: int
    group: int
    length: int
    term: int
    index: int
    segment: int
    offset: int
    batch: int
    crc: int

    @property
    def payload_offset(self) -> int:
        return self.offset + HEADER_BYTES

    @property
    def end(self) -> int:
        return self.offset + HEADER_BYTES + self.length


def seed(segment: int, offset: int) -> int:
    """Return the initial CRC value for a header at that segment and offset."""
    return crc32c(_PLACE.pack(segment, offset))


def in_place(data: bytes, offset: int, segment: int, *, base: int = 0) -> bool:
    """Return whether the segment number and offset stored in the header match its actual location."""
    at = offset - base + _PLACE_AT
    return data[at : at + _PLACE.size] == _PLACE.pack(segment, offset)


def encode_records(records: Sequence[Record], *, segment: int, offset: int, batch: int, padding: int) -> list[Payload]:
    """Encode consecutive records from `offset`, followed by `padding` zeros, as buffers for one vectored write."""
    buffers: list[Payload] = []
    joined = bytearray()
    for record in records:
        payload = record.payload
        opening = (MAGIC, FORMAT_VERSION, record.kind, record.detail, 0, record.group, len(payload))
        # Prepending the location is equivalent to seeding the CRC with it, and needs only one CRC call.
        placed = _PLACED.pack(segment, offset, *opening, record.term, record.index, segment, offset, batch, record.crc)
        joined += placed[_PLACE.size :] + _CRC.pack(crc32c(placed))
        if len(payload) <= JOIN_BYTES_MAX:
            joined += payload
        else:
            buffers += memoryview(joined), payload
            joined = bytearray()
        offset += HEADER_BYTES + len(payload)
    joined += bytes(padding)
    return [*buffers, memoryview(joined)]


def payload_offsets(records: Sequence[Record], offset: int) -> list[int]:
    """Return the offset of each payload, for consecutive records from `offset`."""
    offsets = []
    for record in records:
        offsets.append(offset + HEADER_BYTES)
        offset += HEADER_BYTES + len(record.payload)
    return offsets


def decode_header(data: bytes, offset: int, segment: int, *, base: int = 0) -> Header | None:
    """Return the header at `offset` in the segment, or None if there is no intact header there.

    `data` holds the segment's bytes starting at offset `base`. Raises `UnknownFormat` for an intact header with an
    unknown version or kind, because such a header comes from a newer build and is not corrupt.
    """
    at = offset - base
    if not 0 <= at <= len(data) - HEADER_BYTES or data[at : at + 4] != MAGIC:
        return None
    if not in_place(data, offset, segment, base=base):
        return None
    _, version, kind, detail, zero, *rest, crc = HEADER.unpack_from(data, at)
    if crc32c(memoryview(data)[at : at + HEADER_BYTES - 4], seed(segment, offset)) != crc:
        return None
    if version != FORMAT_VERSION or zero != 0 or kind not in Kind.__members__.values():
        raise UnknownFormat(
            f"log record of version {version}, kind {kind} in segment {segment}: written by another build; this build "
            f"supports version {FORMAT_VERSION}"
        )
    group, length, term, index, said_segment, said_offset, batch, payload_crc = rest
    return Header(Kind(kind), detail, group, length, term, index, said_segment, said_offset, batch, payload_crc)


def payload_of(data: bytes, header: Header) -> memoryview | None:
    """Return the record's payload, or None if it is truncated or fails its CRC check."""
    if header.end > len(data):
        return None
    payload = memoryview(data)[header.payload_offset : header.end]
    return payload if crc32c(payload) == header.crc else None


def find_headers(data: bytes, start: int, segment: int) -> Iterator[Header]:
    """Yield every intact header from `start` onwards, at any offset. Readers use this to skip past corruption."""
    at = data.find(MAGIC, start)
    while at >= 0:
        header = decode_header(data, at, segment)
        if header is not None:
            yield header
        at = data.find(MAGIC, at + 1)
