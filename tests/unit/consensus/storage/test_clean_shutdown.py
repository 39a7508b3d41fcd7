"""Detecting possible data loss under durability `replicated` (W7 forgetful-replicas, W8 durability).

In this mode, entries are acknowledged before they are synced. They survive a killed process, but not always a machine
crash. A marker file named `life` lets the next start distinguish the two.
"""

import random
from pathlib import Path

import pytest

from paramserver.consensus.storage import clean_shutdown
from paramserver.consensus.storage.clean_shutdown import open_log
from paramserver.consensus.storage.errors import StorageFailed, StorageFull, UnknownFormat
from paramserver.consensus.storage.filesystem import OsFileSystem
from paramserver.consensus.storage.interface import Recovery
from paramserver.consensus.storage.memory import FaultPlan, MemoryFileSystem, PowerLost
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.logs import IDENTITY, OPTIONS, append, indexes, span, vote

DATA_DIRECTORY = "/data"


def open_directory(disk: MemoryFileSystem, *, replicated: bool = True) -> tuple[Wal, Recovery]:
    disk.faults = FaultPlan()
    return open_log(disk, DATA_DIRECTORY, IDENTITY, OPTIONS, replicated=replicated)


def write_unsynced_entries(disk: MemoryFileSystem) -> Wal:
    """Open the log and write entries 1 to 5 of group 1, but sync only the first two."""
    wal, _ = open_directory(disk)
    wal.write([vote(1, 1), append(1, 1, 2)])
    wal.sync()
    wal.write([append(1, 3, 5)])
    return wal


def cut_power(disk: MemoryFileSystem) -> None:
    disk.crash(random.Random(1), torn=False)


def test_killed_process_loses_no_entries() -> None:
    """After kill -9, recovery finds the unsynced entries in the page cache, and the group is not forgetful."""
    disk = MemoryFileSystem()
    write_unsynced_entries(disk)
    disk.kill()
    _, recovery = open_directory(disk)
    assert indexes(recovery, 1) == span(1, 5)
    assert not recovery.groups[1].forgetful
    # Recovery synced these entries (W3 recovered-is-rewritten). A power cut still marks the group, because later writes
    # could have been lost.
    cut_power(disk)
    _, recovery = open_directory(disk)
    assert indexes(recovery, 1) == span(1, 5)
    assert recovery.groups[1].forgetful


def test_power_cut_marks_group_forgetful() -> None:
    """The unsynced entries are lost, but the term survives. The group is still forgetful after another restart."""
    disk = MemoryFileSystem()
    write_unsynced_entries(disk)
    cut_power(disk)
    _, recovery = open_directory(disk)
    assert indexes(recovery, 1) == span(1, 2)
    assert recovery.groups[1].forgetful
    assert recovery.groups[1].hard_state.term == 1
    assert not recovery.groups[1].hard_state_lost
    assert "machine stopped" in recovery.groups[1].damage
    disk.kill()
    _, recovery = open_directory(disk)
    assert recovery.groups[1].forgetful


def test_power_cut_with_empty_log_marks_no_group() -> None:
    """Power is lost before any group has written to the log. Recovery finds no groups, and the log accepts writes."""
    disk = MemoryFileSystem()
    open_directory(disk)
    cut_power(disk)
    wal, recovery = open_directory(disk)
    assert recovery.groups == {}
    wal.write([vote(1, 1)])
    wal.sync()


def test_power_cut_after_clean_shutdown_loses_nothing() -> None:
    """Power is lost after a clean shutdown. All five entries are recovered, and the group is not marked as
    forgetful.
    """
    disk = MemoryFileSystem()
    wal = write_unsynced_entries(disk)
    wal.close()
    clean_shutdown.record(disk, DATA_DIRECTORY)
    cut_power(disk)
    _, recovery = open_directory(disk)
    assert indexes(recovery, 1) == span(1, 5)
    assert not recovery.groups[1].forgetful
    # Starting removed the clean-shutdown marker, so the next power cut is detected.
    cut_power(disk)
    assert clean_shutdown.possible_loss(disk, DATA_DIRECTORY)


def test_switch_to_fsync_still_detects_earlier_power_cut() -> None:
    """The old group is marked forgetful, and the marker file is removed. A group written under `fsync` stays intact."""
    disk = MemoryFileSystem()
    write_unsynced_entries(disk)
    cut_power(disk)
    wal, recovery = open_directory(disk, replicated=False)
    assert recovery.groups[1].forgetful
    assert not disk.exists(f"{DATA_DIRECTORY}/life")
    wal.write([vote(2, 1), append(2, 1, 1)])
    wal.sync()
    cut_power(disk)
    _, recovery = open_directory(disk, replicated=False)
    assert recovery.groups[1].forgetful
    assert not recovery.groups[2].forgetful


def test_failed_sync_marks_group_forgetful_without_reboot() -> None:
    """A sync fails, and the process restarts without a reboot. Recovery marks the group as forgetful and names the
    disk failure.
    """
    disk = MemoryFileSystem()
    wal = write_unsynced_entries(disk)
    disk.faults.fail_syncs = 1
    with pytest.raises(StorageFailed):
        wal.sync()
    clean_shutdown.record_failure(disk, DATA_DIRECTORY)
    disk.kill()
    _, recovery = open_directory(disk)
    assert recovery.groups[1].forgetful
    assert "disk failed" in recovery.groups[1].damage
    assert not clean_shutdown.possible_loss(disk, DATA_DIRECTORY)


def test_fsync_durability_writes_no_marker_file() -> None:
    disk = MemoryFileSystem()
    open_directory(disk, replicated=False)
    clean_shutdown.record_failure(disk, DATA_DIRECTORY)
    clean_shutdown.record(disk, DATA_DIRECTORY)
    assert disk.listdir(DATA_DIRECTORY) == ["wal"]


@pytest.mark.parametrize("boot", ["", "boot 7"])
def test_corrupt_marker_counts_as_crash_and_newer_format_is_rejected(boot: str) -> None:
    """A marker with a flipped bit is treated as possible data loss. An intact marker with format 9 raises
    UnknownFormat.
    """
    disk = MemoryFileSystem()
    write_unsynced_entries(disk)
    clean_shutdown._write(disk, DATA_DIRECTORY, boot)
    disk.flip_bit(f"{DATA_DIRECTORY}/life", 3)
    assert clean_shutdown.possible_loss(disk, DATA_DIRECTORY)
    disk.overwrite(f"{DATA_DIRECTORY}/life", b'{"boot": "", "format": 9}\n')
    line = b'{"boot": "", "format": 9}\n'
    disk.unlink(f"{DATA_DIRECTORY}/life")
    disk.open(f"{DATA_DIRECTORY}/life", create=True).pwrite([line, f"{clean_shutdown.crc32c(line):08x}\n".encode()], 0)
    with pytest.raises(UnknownFormat):
        clean_shutdown.possible_loss(disk, DATA_DIRECTORY)


def test_unknown_boot_id_counts_as_reboot(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryFileSystem()
    monkeypatch.setattr(disk, "boot_id", lambda: clean_shutdown.UNKNOWN_BOOT)
    write_unsynced_entries(disk)
    disk.kill()
    _, recovery = open_directory(disk)
    assert recovery.groups[1].forgetful


def test_os_boot_id_is_the_kernels() -> None:
    """Only that ID stays the same when a process restarts, and changes when the machine does."""
    assert OsFileSystem().boot_id() == Path("/proc/sys/kernel/random/boot_id").read_text().strip()


@pytest.mark.parametrize("fault", ["power cut", "power cut, torn", "error", "full disk"])
def test_interrupted_start_never_hides_earlier_power_cut(fault: str) -> None:
    """After a power cut, the next start fails at each I/O call in turn. The start after that always marks the group."""
    for call in range(1, 200):
        disk = MemoryFileSystem()
        write_unsynced_entries(disk)
        cut_power(disk)
        fired = start_with_fault(disk, fault, call)
        _, recovery = open_directory(disk)
        assert recovery.groups[1].forgetful, f"{fault} at call {call}"
        if not fired:
            return
    raise AssertionError("startup exceeded the limit on I/O calls")


@pytest.mark.parametrize("fault", ["power cut", "power cut, torn", "error"])
def test_power_cut_is_detected_after_interrupted_switch_to_replicated(fault: str) -> None:
    """The first start under `replicated` fails at each I/O call in turn. A power cut in the next run still marks the
    group.
    """
    for call in range(1, 200):
        disk = MemoryFileSystem()
        wal, _ = open_directory(disk, replicated=False)
        wal.close()
        fired = start_with_fault(disk, fault, call)
        write_unsynced_entries(disk)
        cut_power(disk)
        _, recovery = open_directory(disk)
        assert recovery.groups[1].forgetful, f"{fault} at call {call}"
        if not fired:
            return
    raise AssertionError("startup exceeded the limit on I/O calls")


@pytest.mark.parametrize("torn", [False, True])
def test_interrupted_shutdown_leaves_log_complete_or_marked(torn: bool) -> None:
    """Power fails at each I/O call of a clean shutdown. Either all entries survive, or the group is forgetful."""
    for call in range(1, 50):
        disk = MemoryFileSystem()
        wal = write_unsynced_entries(disk)
        disk.faults = FaultPlan(stop_call=call)
        try:
            wal.close()
            clean_shutdown.record(disk, DATA_DIRECTORY)
        except PowerLost:
            pass
        fired = disk.faults.fired
        disk.crash(random.Random(call), torn=torn)
        _, recovery = open_directory(disk)
        complete = indexes(recovery, 1) == span(1, 5)
        assert complete or recovery.groups[1].forgetful, f"call {call}"
        if not fired:
            assert complete
            assert not recovery.groups[1].forgetful
            return
    raise AssertionError("shutdown exceeded the limit on I/O calls")


def start_with_fault(disk: MemoryFileSystem, fault: str, call: int) -> bool:
    """Start with an injected fault, then cut the power or kill the process. Return whether the fault occurred."""
    disk.faults = FaultPlan(**{"error": {"fail_call": call}, "full disk": {}}.get(fault, {"stop_call": call}))
    if fault == "full disk":
        disk.faults.capacity_bytes = disk.used_bytes() + call * 4096
    try:
        open_log(disk, DATA_DIRECTORY, IDENTITY, OPTIONS, replicated=True)
    except PowerLost, StorageFailed, StorageFull:
        pass
    fired = disk.faults.fired
    disk.faults = FaultPlan()
    if fault.startswith("power cut"):
        disk.crash(random.Random(call), torn=fault.endswith("torn"))
    else:
        disk.kill()
    return fired
