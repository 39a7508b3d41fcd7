"""Encode and verify batches. A batch holds records that are written to a segment (log file) together.

The framing lets a reader distinguish a complete batch from a *torn* one, whose write was interrupted by a crash (W2
tail-or-damage):

    BATCH record | records ... | INDEX record | zeros up to the next multiple of 4096

The INDEX record lists the records of the batch. The BATCH and INDEX records both hold the number of the last batch that
was known to be durable at the time of writing. `recovery.py` has an example of how that number is used.

Invariants:

* A batch starts and ends at a multiple of 4096 bytes, so writing it never touches a sector of an earlier batch.
* `read_batch` returns a batch only if every byte is valid, including the padding. Otherwise it raises `BadBatch`, and
  `salvage.py` can recover the intact records.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from operator import attrgetter

from paramserver.consensus.core.checksum import changed, crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Payload
from paramserver.consensus.storage.wal.records import (
    HEADER_BYTES,
    PAYLOAD_BYTES_MAX,
    Header,
    Kind,
    Record,
    decode_header,
    encode_records,
    find_headers,
    payload_of,
)

ALIGN_BYTES = 4096
# The fields are last durable batch, batch length, the INDEX record's offset in the batch, record count and a zero.
BATCH_BODY = struct.Struct("<QQQII")
INDEX_BODY = struct.Struct("<QQII")  # The fields are last durable batch, batch length, record count and row count.
ROW = struct.Struct("<IBBHQQQQQ")  # The fields are those of `Row`, with a zero after `detail`.
RECORDS_AT = HEADER_BYTES + BATCH_BODY.size
"""The offset in a batch at which the BATCH record ends."""
_payload = attrgetter("payload")


class BadBatch(Exception):
    """There is no complete, valid batch at this offset. The message describes the first problem found."""


@dataclass(frozen=True, slots=True)
class Row:
    """One row of an INDEX record.

    A row describes adjacent records that have consecutive log indexes and the same group, kind, detail and term.
    `offset` is in bytes from the start of the segment. `length` is in bytes and includes the record headers.
    """

    group: int
    kind: Kind
    detail: int
    first: int
    last: int
    term: int
    offset: int
    length: int


@dataclass(frozen=True, slots=True)
class PendingBatch:
    """The records of a batch that is not yet written.

    The offsets of `rows` and `index_at`, the place of the INDEX record, count from the start of the batch. `length` is
    the size of the batch in bytes, including padding.
    """

    records: Sequence[Record]
    rows: tuple[Row, ...]
    index_at: int
    length: int


@dataclass(frozen=True, slots=True)
class VerifiedBatch:
    """A batch that has passed all checks. `end` is the offset at which the next batch starts."""

    number: int
    durable: int
    offset: int
    end: int
    headers: tuple[Header, ...]


def aligned(length: int) -> int:
    return -(-length // ALIGN_BYTES) * ALIGN_BYTES


RUNS = (Kind.ENTRY, Kind.COPY)
"""Consecutive records of these kinds share one row of the INDEX record."""


def rows_of(records: Sequence[Record | Header], lengths: Iterable[int], offset: int) -> tuple[Row, ...]:
    """Return the INDEX rows for records that are stored consecutively from `offset`.

    `lengths` holds the payload length of each record.
    """
    rows: list[Row] = []
    run: tuple[int, Kind, int, int] | None = None
    first = last = start = size = 0
    for record, length in zip(records, lengths, strict=True):
        this, index, length = (
            (record.group, record.kind, record.detail, record.term),
            record.index,
            length + HEADER_BYTES,
        )
        if this == run and index == last + 1 and record.kind in RUNS:
            size += length
        else:
            if run is not None:
                rows.append(Row(*run[:3], first, last, run[3], start, size))
            run, first, start, size = this, index, offset, length
        last = index
        offset += length
    if run is not None:
        rows.append(Row(*run[:3], first, last, run[3], start, size))
    return tuple(rows)


def pending_batch(records: Sequence[Record]) -> PendingBatch:
    rows = rows_of(records, map(len, map(_payload, records)), RECORDS_AT)
    index_at = rows[-1].offset + rows[-1].length if rows else RECORDS_AT
    length = index_at + HEADER_BYTES + INDEX_BODY.size + ROW.size * len(rows)
    return PendingBatch(records, rows, index_at, aligned(length))


def encode_batch(pending: PendingBatch, *, segment: int, offset: int, batch: int, durable: int) -> list[Payload]:
    """Encode the batch as a list of buffers for one vectored write.

    Each payload keeps the CRC that it arrived with. That CRC is verified here and never replaced (W1
    verifiable-records). Raises `InvariantViolated` if a payload does not match its CRC.
    """
    for record in pending.records:
        if (size := len(record.payload)) > PAYLOAD_BYTES_MAX:
            raise InvariantViolated(f"a record of {size} bytes exceeds the format's limit of {PAYLOAD_BYTES_MAX}")
        if changed(record.payload, record.crc):
            raise InvariantViolated(
                f"payload of group {record.group} index {record.index} does not match its CRC {record.crc:#010x}: "
                "changed in memory since it was encoded"
            )
    rows = bytearray()
    for row in pending.rows:
        rows += ROW.pack(
            row.group, row.kind, row.detail, 0, row.first, row.last, row.term, offset + row.offset, row.length
        )
    length = pending.index_at + HEADER_BYTES + INDEX_BODY.size + len(rows)
    opening = BATCH_BODY.pack(durable, length, pending.index_at, len(pending.records), 0)
    index = INDEX_BODY.pack(durable, length, len(pending.records), len(pending.rows)) + rows
    framed = [
        Record(Kind.BATCH, payload=opening, crc=crc32c(opening)),
        *pending.records,
        Record(Kind.INDEX, payload=index, crc=crc32c(index)),
    ]
    return encode_records(framed, segment=segment, offset=offset, batch=batch, padding=pending.length - length)


def read_batch(data: bytes, offset: int, segment: int, expected: int | None) -> VerifiedBatch:
    """Read and verify the batch at `offset` in the segment's `data`. Raises `BadBatch` if it is invalid.

    The batch must have the number `expected`, unless that is None.
    """
    opening, body = read_body(data, offset, segment, Kind.BATCH)
    durable, length, index_at, count, _ = BATCH_BODY.unpack(body)
    if expected is not None and opening.batch != expected:
        raise BadBatch(f"batch {opening.batch} where {expected} was expected")
    headers: list[Header] = []
    at = opening.end
    while at < offset + index_at:
        header = decode_header(data, at, segment)
        if header is None or header.batch != opening.batch or payload_of(data, header) is None:
            raise BadBatch(f"record at offset {at} of batch {opening.batch} does not verify")
        headers.append(header)
        at = header.end
    index, _ = read_body(data, offset + index_at, segment, Kind.INDEX)
    count_said, rows = read_rows(data, index)
    expected_rows = rows_of(headers, [header.length for header in headers], opening.end)
    if index.batch != opening.batch or not len(headers) == count == count_said or rows != expected_rows:
        raise BadBatch(f"index of batch {opening.batch} does not list its records")
    end = offset + aligned(length)
    if index.end != offset + length or data[index.end : end] != bytes(end - index.end):
        raise BadBatch(f"batch {opening.batch} does not end at its padding")
    return VerifiedBatch(opening.batch, durable, offset, end, tuple(headers))


def read_body(data: bytes, offset: int, segment: int, kind: Kind) -> tuple[Header, memoryview]:
    """Return the header and payload of the record at `offset`.

    Raises `BadBatch` if the record is invalid or is not of the given kind.
    """
    header = decode_header(data, offset, segment)
    payload = payload_of(data, header) if header is not None else None
    if header is None or payload is None or header.kind is not kind:
        raise BadBatch(f"no {kind.name} record at offset {offset}")
    layout = BATCH_BODY if kind is Kind.BATCH else INDEX_BODY if kind is Kind.INDEX else None
    if layout is not None and (len(payload) < layout.size or (kind is Kind.BATCH and len(payload) != layout.size)):
        raise BadBatch(f"{kind.name} record at offset {offset} is {len(payload)} bytes long")
    return header, payload


def read_rows(data: bytes, index: Header) -> tuple[int, tuple[Row, ...]]:
    """Return the record count and the rows of an INDEX record whose CRC has been verified. Raises `BadBatch`."""
    payload = memoryview(data)[index.payload_offset : index.end]
    _, _, records, count = INDEX_BODY.unpack_from(payload)
    if len(payload) != INDEX_BODY.size + ROW.size * count:
        raise BadBatch(f"index at offset {index.offset} has {len(payload)} bytes for {count} rows")
    rows = []
    for group, kind, detail, _, first, last, term, offset, length in ROW.iter_unpack(payload[INDEX_BODY.size :]):
        rows.append(Row(group, Kind(kind), detail, first, last, term, offset, length))
    return records, tuple(rows)


@dataclass(frozen=True, slots=True)
class Evidence:
    """A summary of the intact records in part of a segment.

    Attributes:
        durable: The highest batch number that any of the records reports as durable.
        batch: The number of the newest batch that contains one of the records.
        end: The offset at which the last record ends.
    """

    durable: int = 0
    batch: int = 0
    end: int = 0


def gather_evidence(data: bytes, start: int, segment: int) -> Evidence:
    """Scan for intact records from `start` onwards, in order to classify an invalid batch (W2 tail-or-damage).

    If a later record reports the invalid batch as durable, that batch was corrupted after its sync. If no record does,
    the batch counts as a torn write.
    """
    durable = batch = end = 0
    for header in find_headers(data, start, segment):
        batch = max(batch, header.batch)
        end = max(end, min(header.end, len(data)))
        if header.kind in (Kind.BATCH, Kind.INDEX):
            payload = payload_of(data, header)
            if payload is not None and len(payload) >= INDEX_BODY.size:
                durable = max(durable, struct.unpack_from("<Q", payload)[0])
    return Evidence(durable, batch, end)


def find_batch(data: bytes, start: int, segment: int, *, above: int) -> tuple[int, int]:
    """Search from `start` for the first batch with a number greater than `above`, skipping unreadable data.

    Returns the batch's offset and number, or (0, 0) if there is no such batch.
    """
    for header in find_headers(data, start, segment):
        if header.kind is Kind.BATCH and header.batch > above:
            return header.offset, header.batch
    return 0, 0
