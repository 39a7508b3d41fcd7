"""Convert `GroupAppend` requests into log records, and divide the records into batches for writing."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.consensus.buffers import LARGE_BYTES
from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import Entry, GroupId
from paramserver.consensus.storage.interface import GroupAppend
from paramserver.consensus.storage.wal.batches import PendingBatch, pending_batch
from paramserver.consensus.storage.wal.records import HEADER_BYTES, Kind, Record
from paramserver.consensus.storage.wal.tables import NO_MARKS, Mark, encode_creation, encode_hard_state, encode_meta


def records_of(append: GroupAppend) -> list[Record]:
    """Return the records of an append, in the order in which they must become durable (bug: hard_state_not_durable)."""
    group, records = append.group, []
    if append.tombstone:
        records.append(Record(kind=Kind.TOMBSTONE, group=group, index=append.tombstone))
    if append.forget:
        records.append(Record(kind=Kind.MARK, group=group, detail=Mark.FORGETFUL))
    if (create := append.create) is not None:
        payload = encode_creation(create)
        records.append(Record(Kind.CREATE, group, index=create.replica, payload=payload, crc=crc32c(payload)))
    if (meta := append.install) is not None:
        payload = encode_meta(meta)
        records.append(Record(Kind.SNAPSHOT, group, meta.term, meta.index, payload=payload, crc=crc32c(payload)))
    if (state := append.hard_state) is not None:
        payload = encode_hard_state(state)
        records.append(Record(Kind.HARD_STATE, group, state.term, state.commit, payload=payload, crc=crc32c(payload)))
    for entry in append.entries:
        records.append(entry_record(Kind.ENTRY, group, entry))
    if append.clear_forgetful:
        records.append(Record(kind=Kind.MARK, group=group, detail=NO_MARKS))
    return records


def entry_record(kind: Kind, group: GroupId, entry: Entry) -> Record:
    return Record(kind, group, entry.term, entry.index, entry.kind, entry.payload, entry.crc)


def split(records: Sequence[Record], bytes_max: int) -> list[PendingBatch]:
    """Divide the records into batches of at most `bytes_max` bytes. A larger record gets its own batch.

    A large payload starts a batch, so that it can be written without a copy (`consensus/buffers.py`).
    """
    batches, first, size = [], 0, 0
    for position, record in enumerate(records):
        length = len(record.payload)
        if size and (length >= LARGE_BYTES or size + HEADER_BYTES + length > bytes_max):
            batches.append(pending_batch(records[first:position]))
            first, size = position, 0
        size += HEADER_BYTES + length
    return [*batches, pending_batch(records[first:])]


def pending_head(head: Record, copies: Sequence[Record] = ()) -> PendingBatch:
    """Return the first batch of a segment (a log file).

    The `head` record holds the state of all groups. It is stored twice, so that corruption in one place does not
    destroy it.
    """
    return pending_batch([head, *copies, head])
