"""Recover the intact records of a corrupt batch, and identify the lost ones.

A batch is the unit in which the log is written. It starts with a BATCH record and ends with an INDEX record, which
lists the records in between. A lost record is identified from that list or from its own header. If neither is readable,
`salvage_batch` returns None, and the caller must assume that any group may have lost data.
"""

from __future__ import annotations

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.storage.wal.batches import (
    BATCH_BODY,
    BadBatch,
    Row,
    aligned,
    read_body,
    read_rows,
)
from paramserver.consensus.storage.wal.records import (
    HEADER_BYTES,
    Header,
    Kind,
    decode_header,
    find_headers,
    payload_of,
)


@dataclass(frozen=True, slots=True)
class LostRange:
    """The records of a group with indexes from `first` to `last` inclusive, which were durable but are now corrupt."""

    group: int
    kind: Kind
    detail: int
    first: int
    last: int
    term: int
    segment: int
    offset: int


@dataclass(frozen=True, slots=True)
class Salvage:
    """The intact and lost records of a corrupt batch, in order. `end` is the offset at which the next batch starts."""

    items: tuple[Header | LostRange, ...]
    end: int


def salvage_batch(data: bytes, offset: int, segment: int, batch: int) -> Salvage | None:
    """Recover what remains of batch number `batch` at `offset`.

    Returns None if the lost records cannot be identified.
    """
    length, index_at, count = _opening(data, offset, segment, batch)
    index = _index(data, offset, segment, batch, index_at)
    if index is not None:
        try:
            _, rows = read_rows(data, index)
        except BadBatch:
            return None
        items = tuple(item for row in rows for item in _walk(data, segment, batch, row))
        return Salvage(items, offset + aligned(index.end - offset))
    if length:
        return _without_index(data, offset, segment, batch, length, count)
    return None


def _opening(data: bytes, offset: int, segment: int, batch: int) -> tuple[int, int, int]:
    """Return the batch's length, INDEX offset and record count from its BATCH record, or zeros if that is invalid."""
    try:
        opening, body = read_body(data, offset, segment, Kind.BATCH)
    except BadBatch:
        return 0, 0, 0
    if opening.batch != batch:
        return 0, 0, 0
    _, length, index_at, count, _ = BATCH_BODY.unpack(body)
    return length, index_at, count


def _index(data: bytes, offset: int, segment: int, batch: int, index_at: int) -> Header | None:
    if index_at:
        header = decode_header(data, offset + index_at, segment)
        candidates = [header] if header is not None else []
    else:
        candidates = [header for header in find_headers(data, offset, segment) if header.batch == batch]
    for header in candidates:
        if header.kind is Kind.INDEX and header.batch == batch and payload_of(data, header) is not None:
            return header
    return None


def _walk(data: bytes, segment: int, batch: int, row: Row) -> list[Header | LostRange]:
    """Return the records that one row of the INDEX record describes.

    The records after a corrupt header cannot be located, so the rest of the row counts as lost.
    """
    items: list[Header | LostRange] = []
    at = row.offset
    for index in range(row.first, row.last + 1):
        header = decode_header(data, at, segment)
        if header is None or header.batch != batch or header.index != index:
            items.append(LostRange(row.group, row.kind, row.detail, index, row.last, row.term, segment, at))
            break
        good = payload_of(data, header) is not None
        lost = LostRange(row.group, row.kind, row.detail, index, index, header.term, segment, at)
        items.append(header if good else lost)
        at = header.end
    return items


def _without_index(data: bytes, offset: int, segment: int, batch: int, length: int, count: int) -> Salvage | None:
    items: list[Header | LostRange] = []
    at = offset + HEADER_BYTES + BATCH_BODY.size
    for _ in range(count):
        header = decode_header(data, at, segment)
        if header is None or header.batch != batch:
            return None
        good = payload_of(data, header) is not None
        lost = LostRange(header.group, header.kind, header.detail, header.index, header.index, header.term, segment, at)
        items.append(header if good else lost)
        at = header.end
    return Salvage(tuple(items), offset + aligned(length))
