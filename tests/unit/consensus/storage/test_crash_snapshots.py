"""Snapshot installation survives a fault at any I/O call (W6 snapshot-order).

After each fault, the log must refer to an intact snapshot file with the right contents, followed by contiguous entries.
The old snapshot must remain until the new one is recorded.
"""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from paramserver.consensus.core.interface import SnapshotMeta
from paramserver.consensus.storage import patience
from paramserver.consensus.storage.errors import StorageError, StorageFailed, StorageFull
from paramserver.consensus.storage.interface import GroupAppend
from paramserver.consensus.storage.memory import MemoryFileSystem, PowerLost
from paramserver.consensus.storage.snapshots import CHUNK_BYTES, SnapshotFile, SnapshotFiles
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.logs import append, entries, install, open_log, snapshot, vote

SNAPSHOT_DIRECTORY = "/data/snapshots"
OLD, NEW = snapshot(10), replace(snapshot(50, 2), size_bytes=2 * CHUNK_BYTES + 100)


def content_of(meta: SnapshotMeta) -> bytes:
    size = 5000 if meta.index == OLD.index else NEW.size_bytes
    return random.Random(meta.index).randbytes(size)


class Acknowledged:
    """The snapshot index, last entry index and term that were reported as durable."""

    def __init__(self) -> None:
        self.index = 0
        self.entries = 0
        self.term = 0


def own_snapshot(disk: MemoryFileSystem, wal: Wal, acknowledged: Acknowledged) -> None:
    """Write and record a local snapshot, then release the log below it."""
    files = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
    wal.write([append(1, 1, 12)])
    wal.sync()
    acknowledged.entries = 12
    writer = files.create(1, OLD)
    writer.write(content_of(OLD))
    writer.commit()
    wal.write([install(1, OLD.index)])
    wal.sync()
    acknowledged.index = OLD.index
    wal.release(1, OLD.index + 1)


def receive(disk: MemoryFileSystem, wal: Wal, acknowledged: Acknowledged) -> None:
    """Receive the rest of the leader's snapshot, install it, and append the entries that follow."""
    files = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
    writer = files.receive(1, NEW)
    content = content_of(NEW)
    for at in range(writer.held_bytes, len(content), 300_000):
        writer.write(content[at : at + 300_000])
    writer.commit()
    wal.write([replace(vote(1, 2), install=NEW)])
    wal.sync()
    acknowledged.index, acknowledged.entries, acknowledged.term = NEW.index, 0, 2
    wal.release(1, NEW.index + 1)
    files.delete_older(1, NEW.snapshot_id)
    files.sweep(1, "")
    wal.write([GroupAppend(group=1, entries=entries(51, 53, 2))])
    wal.sync()
    acknowledged.entries = 53


def check(disk: MemoryFileSystem, acknowledged: Acknowledged) -> tuple[Wal, int]:
    """Reopen and verify the log. Return it with the index of its snapshot."""
    wal, recovery = open_log(disk)
    group = recovery.groups.get(1)
    meta = group.snapshot if group is not None else None
    index = meta.index if meta is not None else 0
    assert index >= acknowledged.index
    if group is not None:
        assert not group.damage
        assert group.hard_state.term >= acknowledged.term
        numbers = [entry.index for entry in group.entries]
        assert numbers == list(range(index + 1, index + 1 + len(numbers)))
        assert index + len(numbers) >= acknowledged.entries or index > OLD.index
    if meta is not None:
        files = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
        files.verify(1, meta)
        assert b"".join(files.read(1, meta.snapshot_id)) == content_of(meta)
    return wal, index


def run_scenario(disk: MemoryFileSystem, acknowledged: Acknowledged) -> None:
    wal, _ = open_log(disk)
    own_snapshot(disk, wal, acknowledged)
    receive(disk, wal, acknowledged)
    wal.close()


def fail_and_resume(
    call: int, arm: Callable[[MemoryFileSystem, int], None], end: Callable[[MemoryFileSystem], None]
) -> bool:
    """Inject a fault at I/O call number `call`, then recover and resume. Return whether that call was reached."""
    disk, acknowledged = MemoryFileSystem(), Acknowledged()
    arm(disk, call)
    try:
        run_scenario(disk, acknowledged)
    except PowerLost, StorageFailed, StorageFull:
        pass
    reached = disk.faults.calls >= call
    end(disk)
    disk.faults.stop_call = disk.faults.fail_call = 0
    wal, index = check(disk, acknowledged)
    if index == OLD.index and acknowledged.entries >= OLD.index:
        receive(disk, wal, acknowledged)
        wal.close()
        _, index = check(disk, acknowledged)
        assert index == NEW.index
    return reached


def arm_power_cut(disk: MemoryFileSystem, call: int) -> None:
    disk.faults.stop_call = call


def error(disk: MemoryFileSystem, call: int) -> None:
    disk.faults.fail_call = call


def at_every_call(kind: str) -> None:
    for call in range(1, 2000):
        arm = error if kind == "error" else arm_power_cut
        if kind == "kill":
            reached = fail_and_resume(call, arm, lambda disk: disk.kill())
        else:
            reached = fail_and_resume(call, arm, lambda disk, call=call: disk.crash(random.Random(call)))
        if not reached:
            return
    pytest.fail("the scenario exceeded the limit on I/O calls")


@pytest.mark.parametrize("kind", ["power cut", "error", "kill"])
def test_snapshot_install_survives_fault_at_every_call(kind: str) -> None:
    """Recovery finds everything that was acknowledged, and an interrupted transfer can be completed."""
    at_every_call(kind)


def test_snapshot_install_survives_descriptor_exhaustion_at_every_call(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each call that needs a file descriptor fails three times. The installation still completes without an error."""
    monkeypatch.setattr(patience, "PAUSE_S", 0)
    disk, acknowledged = MemoryFileSystem(), Acknowledged()
    wal, _ = open_log(disk)
    own_snapshot(disk, wal, acknowledged)
    first = disk.faults.descriptor_calls
    for call in range(first + 1, first + 1000):
        disk, acknowledged = MemoryFileSystem(), Acknowledged()
        wal, _ = open_log(disk)
        own_snapshot(disk, wal, acknowledged)
        disk.faults.no_descriptor_call, disk.faults.no_descriptor_more = call, 2
        receive(disk, wal, acknowledged)
        wal.close()
        reached, disk.faults.no_descriptor_call = disk.faults.fired, 0
        disk.crash(random.Random(call))
        assert check(disk, acknowledged)[1] == NEW.index
        if not reached:
            return
    pytest.fail("the scenario exceeded the limit on I/O calls")


# --- injected bugs --------------------------------------------------------------------------------------------------


def _named_before_it_is_durable(patch: pytest.MonkeyPatch) -> None:
    def publish(self: SnapshotFile) -> None:
        self._open_file().close()
        self._file = None
        self._filesystem.rename(self._temporary, self._path)
        self._filesystem.sync_directory(self._folder)

    patch.setattr(SnapshotFile, "_publish", publish)


def _name_not_durable(patch: pytest.MonkeyPatch) -> None:
    def publish(self: SnapshotFile) -> None:
        file = self._open_file()
        file.datasync()
        file.close()
        self._file = None
        self._filesystem.rename(self._temporary, self._path)

    patch.setattr(SnapshotFile, "_publish", publish)


def _older_removed_first(patch: pytest.MonkeyPatch) -> None:
    """Bug: older snapshots are deleted before the new one is recorded in the log."""
    commit = SnapshotFile.commit

    def commit_and_delete(self: SnapshotFile) -> SnapshotMeta:
        meta = commit(self)
        SnapshotFiles(self._filesystem, SNAPSHOT_DIRECTORY).delete_older(1, meta.snapshot_id)
        return meta

    patch.setattr(SnapshotFile, "commit", commit_and_delete)


def _half_received_counts(patch: pytest.MonkeyPatch) -> None:
    """Bug: a partial file from before a crash is trusted without verification."""

    def take_over(self: SnapshotFile, file: object) -> None:
        size = file.size()  # type: ignore[attr-defined]
        self._chunks = min(size // (CHUNK_BYTES + 44), (NEW.size_bytes - 1) // CHUNK_BYTES)
        self._content_bytes = self._chunks * CHUNK_BYTES
        self._end = self._chunks * (CHUNK_BYTES + 44)

    patch.setattr(SnapshotFile, "_take_over", take_over)


BUGS = {
    "named before it is durable": _named_before_it_is_durable,
    "the name is not durable": _name_not_durable,
    "older ones removed first": _older_removed_first,
    "half received counts unread": _half_received_counts,
}


@pytest.mark.parametrize("bug", BUGS)
def test_snapshot_crash_checks_detect_injected_bug(bug: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        BUGS[bug](patch)
        with pytest.raises((AssertionError, StorageError)):
            at_every_call("power cut")
