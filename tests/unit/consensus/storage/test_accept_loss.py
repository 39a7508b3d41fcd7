"""`accept_loss` lets an operator return a forgetful replica to service (W7 forgetful-replicas).

The operator must state the last index that the replica still holds.
"""

from __future__ import annotations

import random

import pytest

from paramserver.consensus.core.interface import HardState
from paramserver.consensus.storage import clean_shutdown
from paramserver.consensus.storage.accept_loss import accept_loss, held
from paramserver.consensus.storage.errors import LossRefused, NoSuchGroup
from paramserver.consensus.storage.interface import GroupAppend, Recovery
from paramserver.consensus.storage.memory import FaultPlan, MemoryFileSystem, PowerLost
from paramserver.consensus.storage.wal.records import Kind, find_headers
from tests.unit.consensus.storage.logs import (
    IDENTITY,
    OPTIONS,
    append,
    indexes,
    install,
    open_log,
    segment_files,
    span,
    vote,
)

DATA_DIRECTORY = "/data"


def corrupt_last_record(disk: MemoryFileSystem, kind: Kind, group: int) -> None:
    """Flip a payload bit in the group's last record of type `kind`."""
    hits = [
        (path, header.payload_offset)
        for number, path in segment_files(disk).items()
        for header in find_headers(disk.read(path), 0, number)
        if header.kind is kind and header.group == group and header.length
    ]
    disk.flip_bit(*hits[-1])


def corrupted_disk(*, kind: Kind = Kind.ENTRY) -> MemoryFileSystem:
    """Return a cleanly closed log with nine entries in group 1 and five in group 2.

    The last record of type `kind` in group 1 is corrupt.
    """
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([vote(1, 2, 3, commit=7), append(1, 1, 6), append(2, 1, 5), vote(2, 1)])
    wal.write([append(1, 7, 9, term=2)])
    wal.sync()
    wal.close()
    corrupt_last_record(disk, kind, 1)
    return disk


def accept(disk: MemoryFileSystem, keep_up_to: int, group: int = 1) -> None:
    accept_loss(disk, DATA_DIRECTORY, IDENTITY, group, keep_up_to, OPTIONS)


def recover_after_crash(disk: MemoryFileSystem) -> Recovery:
    """Cut the power, and return what the next start recovers."""
    disk.faults = FaultPlan()
    disk.crash(random.Random(5))
    wal, recovery = clean_shutdown.open_log(disk, DATA_DIRECTORY, IDENTITY, OPTIONS)
    wal.close()
    return recovery


@pytest.mark.parametrize("marked_before", [False, True])
def test_accept_loss_clears_flag_and_keeps_intact_entries(marked_before: bool) -> None:
    """Entry 9 is corrupt. Accepting index 8 keeps the vote and all other entries, and a second attempt is rejected."""
    disk = corrupted_disk()
    if marked_before:
        assert recover_after_crash(disk).groups[1].forgetful
    summary = held(disk, DATA_DIRECTORY, IDENTITY, 1)
    assert (summary.last_index, summary.last_term, summary.term, summary.vote, summary.commit) == (8, 2, 2, 3, 7)
    assert bool(summary.why)
    accept(disk, 8)
    recovery = recover_after_crash(disk)
    assert not recovery.groups[1].forgetful
    assert recovery.groups[1].hard_state == HardState(2, 3, 7)
    assert indexes(recovery, 1) == [*span(1, 6), *span(7, 8, 2)]
    assert indexes(recovery, 2) == span(1, 5)
    with pytest.raises(LossRefused, match="not forgetful"):
        accept(disk, 8)


def test_inspecting_loss_does_not_modify_log() -> None:
    disk = corrupted_disk()
    before = {path: disk.read(path) for path in segment_files(disk).values()}
    held(disk, DATA_DIRECTORY, IDENTITY, 1)
    assert {path: disk.read(path) for path in segment_files(disk).values()} == before


@pytest.mark.parametrize(
    ("kind", "group", "index", "error_type", "expected_text"),
    [
        (Kind.ENTRY, 7, 8, NoSuchGroup, "it has groups 1, 2"),
        (Kind.ENTRY, 2, 5, LossRefused, "not forgetful"),
        (Kind.ENTRY, 1, 9, LossRefused, "up to index 8, not 9"),
        (Kind.ENTRY, 1, 7, LossRefused, "up to index 8, not 7"),
        (Kind.HARD_STATE, 1, 9, LossRefused, "paramserver node replace"),
    ],
)
def test_rejected_accept_loss_does_not_modify_log(
    kind: Kind, group: int, index: int, error_type: type[LossRefused], expected_text: str
) -> None:
    """An unknown group, an intact group, a wrong index and a lost vote are each rejected with the reason."""
    disk = corrupted_disk(kind=kind)
    before = {path: disk.read(path) for path in segment_files(disk).values()}
    with pytest.raises(error_type, match=expected_text):
        accept(disk, index, group)
    assert {path: disk.read(path) for path in segment_files(disk).values()} == before


def test_unreadable_snapshot_must_be_discarded_before_accepting_loss() -> None:
    """Inspection fails, because the next start would drop the snapshot and mark the replica forgetful again. Once
    the log is emptied, index 0 can be accepted.
    """
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([vote(1, 1), append(1, 1, 9)])
    wal.write([install(1, 5)])
    wal.sync()
    wal.close()
    corrupt_last_record(disk, Kind.ENTRY, 1)
    with pytest.raises(LossRefused, match="cannot be read"):
        held(disk, DATA_DIRECTORY, IDENTITY, 1)
    wal, _ = open_log(disk)
    wal.write([GroupAppend(group=1, forget=True)])
    wal.sync()
    wal.close()
    assert held(disk, DATA_DIRECTORY, IDENTITY, 1).last_index == 0
    accept(disk, 0)
    assert not recover_after_crash(disk).groups[1].forgetful


def test_accepting_one_group_leaves_others_forgetful() -> None:
    """With durability `replicated`, a power failure affects both groups. Accepting the loss of group 1 does not
    clear group 2.
    """
    disk = MemoryFileSystem()
    wal, _ = clean_shutdown.open_log(disk, DATA_DIRECTORY, IDENTITY, OPTIONS, replicated=True)
    wal.write([vote(1, 1), vote(2, 1), append(1, 1, 4), append(2, 1, 4)])
    wal.sync()
    disk.crash(random.Random(1))
    summary = held(disk, DATA_DIRECTORY, IDENTITY, 1)
    assert "machine stopped" in summary.why
    accept(disk, 4)
    recovery = recover_after_crash(disk)
    assert not recovery.groups[1].forgetful
    assert recovery.groups[2].forgetful


def test_accept_loss_is_atomic_under_power_failure() -> None:
    """Power fails at each I/O call in turn. The entries and vote always survive, and the flag is clear if the call
    returned.
    """
    outcomes = set()
    for step in range(1, 200):
        disk = corrupted_disk()
        disk.faults = FaultPlan(stop_call=step)
        try:
            accept(disk, 8)
        except PowerLost:
            done = False
        else:
            done = True
        recovery = recover_after_crash(disk)
        assert indexes(recovery, 1) == [*span(1, 6), *span(7, 8, 2)]
        assert recovery.groups[1].hard_state == HardState(2, 3, 7)
        assert not (done and recovery.groups[1].forgetful)
        outcomes.add((done, recovery.groups[1].forgetful))
        if done:
            break
    assert (False, True) in outcomes
    assert (True, False) in outcomes
