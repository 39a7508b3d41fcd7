"""Convert `GroupAppend` requests into log records, and divide the records into batches for writing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import Entry, GroupId
from paramserver.consensus.storage.interface import GroupAppend
from paramserver.consensus.storage.wal.batches import PendingBatch, plan_batch
from paramserver.consensus.storage.wal.records import HEADER_BYTES, Kind, Record
from paramserver.consensus.storage.wal.tables import NO_MARKS, Mark, encode_creation, encode_hard_state, encode_meta


def records_of(append: GroupAppend) -> Iterator[Record]:
    """Yield the records of one append, in the order in which they must become durable (bug: hard_state_not_durable)."""
    group = append.group
    if append.tombstone:
        yield Record(kind=Kind.TOMBSTONE, group=group, index=append.tombstone)
    if append.forget:
        yield Record(kind=Kind.MARK, group=group, detail=Mark.FORGETFUL)
    if append.create is not None:
        payload = encode_creation(append.create)
        yield Record(kind=Kind.CREATE, group=group, index=append.create.replica, payload=payload, crc=crc32c(payload))
    if append.install is not None:
        meta = encode_meta(append.install)
        place = (append.install.term, append.install.index)
        yield Record(kind=Kind.SNAPSHOT, group=group, term=place[0], index=place[1], payload=meta, crc=crc32c(meta))
    if append.hard_state is not None:
        state = encode_hard_state(append.hard_state)
        place = (append.hard_state.term, append.hard_state.commit)
        yield Record(kind=Kind.HARD_STATE, group=group, term=place[0], index=place[1], payload=state, crc=crc32c(state))
    for entry in append.entries:
        yield entry_record(Kind.ENTRY, group, entry)
    if append.clear_forgetful:
        yield Record(kind=Kind.MARK, group=group, detail=NO_MARKS)


def entry_record(kind: Kind, group: GroupId, entry: Entry) -> Record:
    return Record(kind, group, entry.term, entry.index, entry.kind, entry.payload, entry.crc)


def split(records: Sequence[Record], bytes_max: int) -> Iterator[PendingBatch]:
    """Divide the records into batches of at most `bytes_max` bytes. A larger record gets its own batch."""
    part: list[Record] = []
    size = 0
    for record in records:
        length = HEADER_BYTES + len(record.payload)
        if part and size + length > bytes_max:
            yield plan_batch(part)
            part, size = [], 0
        part.append(record)
        size += length
    yield plan_batch(part)


def plan_head(head: Record, copies: Sequence[Record] = ()) -> PendingBatch:
    """Plan the first batch of a segment (a log file).

    The `head` record holds the state of all groups. It is stored twice, so that corruption in one place does not
    destroy it.
    """
    return plan_batch([head, *copies, head])
