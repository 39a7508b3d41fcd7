"""A tombstone deletes only the replica that it names, even if nearby records are corrupt.

Deleting the wrong log would let a replica restart without its vote (W7 forgetful-replicas, I1 replica-identity).
"""

from paramserver.consensus.core.interface import HardState
from paramserver.consensus.storage.interface import Creation, GroupAppend
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.consensus.storage.wal.records import Kind, find_headers
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.corruption_helpers import active_path, number_of
from tests.unit.consensus.storage.logs import (
    CONFIGURATION,
    IDENTITY,
    append,
    indexes,
    install,
    open_log,
    reopen,
    span,
    vote,
)

CREATED_ID = 65_540
"""The ID of a replica that is created after bootstrap."""


def corrupt_first_record(disk: MemoryFileSystem, path: str, kind: Kind) -> None:
    """Flip a payload bit in the first record of type `kind`."""
    hit = next(header for header in find_headers(disk.read(path), 0, number_of(path)) if header.kind is kind)
    disk.flip_bit(path, hit.payload_offset)


def log_of_bootstrap_replica(disk: MemoryFileSystem) -> Wal:
    """Write five entries of term 9 for the bootstrap replica of group 1."""
    wal, _ = open_log(disk)
    wal.write([vote(1, 9, 2), append(1, 1, 5, term=9)])
    return wal


def log_of_created_replica(disk: MemoryFileSystem) -> Wal:
    """Create replica CREATED_ID in group 7, and write five entries of term 9."""
    wal, _ = open_log(disk)
    wal.write([GroupAppend(group=7, create=Creation(CREATED_ID, CONFIGURATION))])
    wal.write([vote(7, 9, 2), append(7, 1, 5, term=9)])
    return wal


def test_unrelated_tombstone_does_not_hide_corrupt_vote() -> None:
    """A group has a corrupt vote record and a tombstone for a different replica. Two successive recoveries both
    report the vote as lost.
    """
    disk = MemoryFileSystem()
    wal = log_of_bootstrap_replica(disk)
    wal.write([GroupAppend(group=1, tombstone=CREATED_ID)])
    wal.idle()
    corrupt_first_record(disk, active_path(wal), Kind.HARD_STATE)
    for _ in range(2):
        assert reopen(disk).groups[1].hard_state_lost


def test_entries_survive_corrupt_old_vote_and_unrelated_tombstone() -> None:
    """A newer vote follows the tombstone, so recovery returns that vote and all five entries."""
    disk = MemoryFileSystem()
    wal = log_of_bootstrap_replica(disk)
    wal.write([GroupAppend(group=1, tombstone=CREATED_ID)])
    wal.write([vote(1, 10, 3)])
    wal.idle()
    corrupt_first_record(disk, active_path(wal), Kind.HARD_STATE)
    group = reopen(disk).groups[1]
    assert group.hard_state == HardState(10, 3, 0)
    assert indexes(reopen(disk), 1) == span(1, 5, 9)


def test_segment_head_restores_corrupt_vote_despite_unrelated_tombstone() -> None:
    """A restart copies the vote into a new segment head before the original record is corrupted. Recovery finds the
    group intact despite another replica's tombstone.
    """
    disk = MemoryFileSystem()
    wal = log_of_bootstrap_replica(disk)
    wal.write([GroupAppend(group=1, tombstone=CREATED_ID)])
    wal.idle()
    path = active_path(wal)
    disk.kill()
    open_log(disk)[0].close()
    corrupt_first_record(disk, path, Kind.HARD_STATE)
    assert reopen(disk).groups[1].damage == ""


def test_unrelated_tombstone_keeps_lost_vote_flag() -> None:
    """Recovery has already marked the vote as lost. Deleting another replica of the group does not clear that flag."""
    disk = MemoryFileSystem()
    wal = log_of_bootstrap_replica(disk)
    wal.idle()
    corrupt_first_record(disk, active_path(wal), Kind.HARD_STATE)
    disk.kill()
    wal, recovery = open_log(disk)
    assert recovery.groups[1].hard_state_lost
    wal.write([GroupAppend(group=1, tombstone=CREATED_ID)])
    wal.sync()
    assert reopen(disk).groups[1].hard_state_lost


def test_unrelated_tombstone_keeps_log_with_corrupt_creation_record() -> None:
    """A replica's creation record is corrupt, and the log has a tombstone for an earlier replica. Recovery keeps the
    group and reports its hard state as lost.
    """
    disk = MemoryFileSystem()
    wal = log_of_created_replica(disk)
    wal.write([GroupAppend(group=7, tombstone=CREATED_ID - 1)])
    wal.write([append(7, 6, 8, term=9)])
    wal.idle()
    corrupt_first_record(disk, active_path(wal), Kind.CREATE)
    for _ in range(2):
        assert reopen(disk).groups[7].hard_state_lost


def test_own_tombstone_deletes_log_with_corrupt_creation_record() -> None:
    """A replica is deleted, and its creation record is then corrupted. Recovery returns only the tombstone."""
    disk = MemoryFileSystem()
    wal = log_of_created_replica(disk)
    wal.write([GroupAppend(group=7, tombstone=CREATED_ID)])
    wal.idle()
    corrupt_first_record(disk, active_path(wal), Kind.CREATE)
    recovery = reopen(disk)
    assert (recovery.groups, recovery.tombstones) == ({}, ((7, CREATED_ID),))


def test_corrupt_successor_is_not_mistaken_for_deleted_replica() -> None:
    """The bootstrap replica is deleted, and its successor's creation record is corrupt. The log is kept and marked
    `hard_state_lost`.
    """
    disk = MemoryFileSystem()
    wal = log_of_bootstrap_replica(disk)
    wal.write([GroupAppend(group=1, tombstone=IDENTITY.node)])
    wal.write([GroupAppend(group=1, create=Creation(CREATED_ID, CONFIGURATION)), append(1, 1, 2, term=9)])
    wal.write([GroupAppend(group=1, tombstone=CREATED_ID + 1)])
    wal.idle()
    corrupt_first_record(disk, active_path(wal), Kind.CREATE)
    assert reopen(disk).groups[1].hard_state_lost


def test_tombstones_with_corrupt_headers_are_recovered() -> None:
    """Recovery still identifies both deleted replicas, and keeps the log of the live one."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([GroupAppend(group=7, create=Creation(CREATED_ID, CONFIGURATION)), append(7, 1, 3)])
    wal.write([GroupAppend(group=7, tombstone=CREATED_ID - 1), GroupAppend(group=7, tombstone=IDENTITY.node)])
    wal.idle()
    path = active_path(wal)
    for header in find_headers(disk.read(path), 0, number_of(path)):
        if header.kind is Kind.TOMBSTONE:
            disk.flip_bit(path, header.offset + 20)
    recovery = reopen(disk)
    assert indexes(recovery, 7) == span(1, 3)
    assert recovery.tombstones == ((7, IDENTITY.node), (7, CREATED_ID - 1))


def test_unrelated_tombstones_survive_compaction_and_keep_logs() -> None:
    """Tombstones for other replicas are written between compactions. All survive restarts, as do both groups' logs."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([GroupAppend(group=7, create=Creation(CREATED_ID, CONFIGURATION))])
    deleted = set()
    for first in range(1, 400, 20):
        last = first + 19
        wal.write([append(7, first, last, size=900), vote(7, first), append(1, first, last, size=900)])
        wal.sync()
        if first % 100 == 61:
            wal.write([install(7, first + 10), install(1, first + 10)])
            wal.write([GroupAppend(group=group, tombstone=CREATED_ID + first) for group in (1, 7)])
            deleted |= {(group, CREATED_ID + first) for group in (1, 7)}
            wal.sync()
            wal.release(7, first + 11)
            wal.release(1, first + 11)
    for _ in range(2):
        recovery = reopen(disk)
        assert [indexes(recovery, group)[-1] for group in (1, 7)] == [(400, 1), (400, 1)]
        assert set(recovery.tombstones) == deleted
