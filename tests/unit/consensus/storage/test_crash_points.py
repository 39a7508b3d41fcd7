"""The write-ahead log recovers to a valid state after a fault at any I/O call.

Fault: a power cut of the whole cluster, a crash at every IO call, a failed fsync.

`crashing.py` defines the scenarios and the valid states. `test_crash_snapshots.py` covers snapshot files, and
`test_identity_file.py` covers the identity file.
"""

import errno
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from paramserver.consensus.core.interface import HardState
from paramserver.consensus.storage import patience
from paramserver.consensus.storage.errors import StorageError, StorageFailed, StorageFull
from paramserver.consensus.storage.interface import GroupAppend
from paramserver.consensus.storage.memory import MemoryFileSystem, PowerLost
from paramserver.consensus.storage.wal import wal as wal_module
from paramserver.consensus.storage.wal.live_entries import LiveLog
from paramserver.consensus.storage.wal.records import Kind
from paramserver.consensus.storage.wal.recovery import Reader
from paramserver.consensus.storage.wal.segments import Prepared, SegmentPool
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.crashing import REWRITING, SCENARIOS, CountingDisk, Model, run
from tests.unit.consensus.storage.logs import OPTIONS, append, entries, open_log, vote

CALLS_MAX = 10_000
PLENTY = 1 << 62


def power_cut_at(call: int, name: str) -> bool:
    """Cut the power at I/O call number `call` and again during recovery, then check the log.

    Returns whether the scenario reached that call.
    """
    model, rng = Model(MemoryFileSystem()), random.Random(call)
    disk = model.disk
    disk.faults.stop_call = call
    try:
        run(model, SCENARIOS[name])
    except PowerLost:
        pass
    reached = disk.faults.calls >= call
    disk.faults.capacity_bytes = PLENTY
    for again in (rng.randrange(1, 20), 0):
        disk.crash(rng)
        disk.faults.calls, disk.faults.stop_call = 0, again
        try:
            model.check(open_log(disk)[1])
        except PowerLost:
            pass
    return reached


def error_at(call: int, name: str, number: int = errno.EIO) -> bool:
    """Fail I/O call number `call`, then check that all synced or previously recovered data survives a power cut.

    Returns whether the scenario reached that call.
    """
    model = Model(MemoryFileSystem())
    disk = model.disk
    disk.faults.fail_call, disk.faults.fail_errno = call, number
    try:
        run(model, SCENARIOS[name])
    except StorageFailed, StorageFull:
        pass
    if disk.faults.calls < call:
        return False
    disk.faults.capacity_bytes = PLENTY
    if call % 3 == 0:
        disk.kill()
        model.check(open_log(disk)[1])
    disk.crash(random.Random(call), torn=bool(call % 2))
    model.check(open_log(disk)[1])
    return True


def at_every_call(hit: Callable[[int, str], bool], name: str) -> None:
    """Run scenario `name` with a fault at each I/O call in turn."""
    if not any(not hit(call, name) for call in range(1, CALLS_MAX)):
        pytest.fail("the scenario exceeded the limit on I/O calls")


@pytest.mark.parametrize("name", SCENARIOS)
def test_synced_writes_survive_power_cut_at_every_call(name: str) -> None:
    at_every_call(power_cut_at, name)


@pytest.mark.parametrize("name", SCENARIOS)
def test_synced_writes_survive_io_error_at_every_call(name: str) -> None:
    at_every_call(error_at, name)


@pytest.mark.parametrize("name", ["rotate", "recycle", "rewrite", "mark", "reserve"])
def test_synced_writes_survive_enospc_at_every_call(name: str) -> None:
    """ENOSPC may stop the process, but recovery still finds everything that was synced."""
    at_every_call(lambda call, name: error_at(call, name, errno.ENOSPC), name)


def test_scenarios_reach_their_intended_code_paths(monkeypatch: pytest.MonkeyPatch) -> None:
    """The scenarios really use the reserve, and rewrite, recycle, compact and rotate segments."""
    counts: dict[str, Counter[str]] = {name: Counter() for name in SCENARIOS}
    name = ""
    take, move = SegmentPool.take, LiveLog.move

    def noted_take(self: SegmentPool, needed: int, *, urgent: bool) -> Prepared:
        prepared = take(self, needed, urgent=urgent)
        counts[name]["taken from the reserve"] += prepared.reserve
        return prepared

    def noted_move(self: LiveLog, index: int, segment: int, size: int, offset: int) -> None:
        # Do not count entries copied at startup, which are already assigned to the new segment.
        counts[name]["rewritten"] += all(run.segment != segment for run in self.runs if run.first <= index <= run.last)
        move(self, index, segment, size, offset)

    monkeypatch.setattr(SegmentPool, "take", noted_take)
    monkeypatch.setattr(LiveLog, "move", noted_move)
    for name, operations in SCENARIOS.items():
        model = Model(CountingDisk())
        run(model, operations)
        assert isinstance(model.disk, CountingDisk)
        counts[name].update(model.disk.counts)
    assert counts["reserve"]["taken from the reserve"] == 1
    assert counts["rewrite"]["rewritten"] >= 3
    assert counts["recycle"]["rename"] >= 2
    assert counts["compact"]["rename"] + counts["compact"]["unlink"] >= 1
    assert counts["rotate"]["preallocate"] > counts["append"]["preallocate"]


# --- injected bugs --------------------------------------------------------------------------------------------------


def _no_directory_sync(patch: pytest.MonkeyPatch) -> None:
    """Bug: segment files are used before their directory entries are durable."""
    patch.setattr(MemoryFileSystem, "sync_directory", lambda self, path: self.check("sync_directory", path))


def _head_without(**left_out: object) -> Callable[[pytest.MonkeyPatch], None]:
    """Bug: segment heads lose the given fields of each group."""
    row = LiveLog.row
    return lambda patch: patch.setattr(LiveLog, "row", lambda self: replace(row(self), **left_out))


def _no_tombstones(patch: pytest.MonkeyPatch) -> None:
    head = wal_module.Head
    patch.setattr(wal_module, "Head", lambda **fields: head(**{**fields, "tombstones": ()}))


def _tombstone_ignores_replica_id(patch: pytest.MonkeyPatch) -> None:
    """Bug: a tombstone deletes its group's log even if it names another replica."""
    patch.setattr(Reader, "_deleted", lambda self, group, replica: self._out.groups.pop(group, None))


def _retired_at_once(patch: pytest.MonkeyPatch) -> None:
    """Bug: a segment file is recycled before the next segment's head is durable."""
    retire, rotate = Wal._retire, Wal._rotate

    def rotate_and_retire(self: Wal, prepared: Prepared) -> None:
        rotate(self, prepared)
        active = self._usable()
        first, active.first_batch = active.first_batch, 0
        retire(self)
        self._pool._retired.reverse()  # Reuse the most recently retired file first.
        self._prepare()
        active.first_batch = first

    patch.setattr(Wal, "_rotate", rotate_and_retire)


def _released_without_record(patch: pytest.MonkeyPatch) -> None:
    """Bug: entries are released although no durable snapshot record covers them."""
    release = LiveLog.release

    def eager(self: LiveLog, below_index: int) -> None:
        self.durable_snapshot_index = max(self.durable_snapshot_index, below_index)
        release(self, below_index)

    patch.setattr(LiveLog, "release", eager)


def _copies_supersede(patch: pytest.MonkeyPatch) -> None:
    """Bug: a rewritten entry is stored as a new entry, which truncates the entries above it."""
    record = wal_module.entry_record
    patch.setattr(wal_module, "entry_record", lambda kind, group, entry: record(Kind.ENTRY, group, entry))


def _partial_write_on_full_disk(patch: pytest.MonkeyPatch) -> None:
    """Bug: a full disk is detected only after part of an append was written."""

    def write(self: Wal, batches: list[object], *, urgent: bool) -> None:
        for batch in batches:
            self._queued += self._acquire(self._usable(), [batch], urgent=urgent)  # type: ignore[list-item]
            self._write_queued()

    patch.setattr(Wal, "_write", write)


def _no_sync(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Wal, "_datasync", lambda self: None)


BUGS: dict[str, tuple[str, Callable[[pytest.MonkeyPatch], None]]] = {
    "append: acknowledged unsynced": ("append", _no_sync),
    "hard state: acknowledged unsynced": ("hard state", _no_sync),
    "truncate: acknowledged unsynced": ("truncate", _no_sync),
    "rotate: the new name is not durable": ("rotate", _no_directory_sync),
    "recycle: used again too early": ("recycle", _retired_at_once),
    "recycle: the new name is not durable": ("recycle", _no_directory_sync),
    "recycle: the vote goes with its segment": ("recycle", _head_without(hard_state=HardState())),
    "compact: released before the record": ("compact", _released_without_record),
    "snapshot: the table forgets it": ("snapshot", _head_without(snapshot=None)),
    "create: the table forgets it": ("create", _head_without(create=None)),
    "tombstone: the table forgets it": ("tombstone", _no_tombstones),
    "tombstone: it ends the log of another": ("tombstone", _tombstone_ignores_replica_id),
    "mark: the table forgets it": ("mark", _head_without(marks=0)),
    "rewrite: copies supersede": ("rewrite", _copies_supersede),
    "reserve: half is written without space": ("reserve", _partial_write_on_full_disk),
}


@pytest.mark.parametrize("bug", BUGS)
def test_crash_point_checks_detect_injected_bug(bug: str) -> None:
    name, install = BUGS[bug]
    with pytest.MonkeyPatch.context() as patch:
        install(patch)
        with pytest.raises((AssertionError, StorageError)):
            at_every_call(power_cut_at, name)


# --- individual operations ------------------------------------------------------------------------------------------


def test_recovery_syncs_what_it_returns() -> None:
    """After kill -9, recovery reads unsynced writes from the page cache. They then survive a power cut
    (W3 recovered-is-rewritten).
    """
    for seed in range(20):
        disk = MemoryFileSystem()
        wal, _ = open_log(disk)
        wal.write([append(1, 1, 5), vote(1, 3, 2)])
        wal.sync()
        wal.write([append(1, 4, 9, term=3), vote(1, 4, 1)])
        disk.kill()
        recovered = open_log(disk)[1]
        disk.crash(random.Random(seed))
        assert open_log(disk)[1].groups == recovered.groups
        assert recovered.groups[1].hard_state == HardState(4, 1, 0)
        assert [entry.index for entry in recovered.groups[1].entries] == list(range(1, 10))


def test_entries_of_a_term_never_precede_its_hard_state() -> None:
    """Power fails at each I/O call of an append that spans several batches. If any entry survives, so do the term
    and vote (bug: hard_state_not_durable).
    """
    big = GroupAppend(group=1, hard_state=HardState(5, 2, 0), entries=entries(1, 30, 5, 5_000))
    assert sum(len(entry.payload) for entry in big.entries) > 4 * OPTIONS.flush_bytes_max
    for call in range(1, 10_000):
        disk = MemoryFileSystem()
        disk.faults.stop_call = call
        try:
            wal, _ = open_log(disk)
            wal.write([big])
            wal.sync()
        except PowerLost:
            pass
        fired = disk.faults.fired
        disk.crash(random.Random(call))
        disk.faults.stop_call = 0
        group = open_log(disk)[1].groups.get(1)
        if group is not None and group.entries:
            assert group.hard_state == big.hard_state
        if not fired:
            assert group is not None
            assert group.entries == big.entries
            return


def test_log_rejects_all_writes_after_failed_sync() -> None:
    """The kernel drops dirty pages when a sync fails, so a retry could report false success (bug: sync_retried)."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 3)])
    wal.sync()
    wal.write([append(1, 4, 6)])
    disk.faults.fail_syncs = 1
    with pytest.raises(StorageFailed, match="syncing the log"):
        wal.sync()
    for call in (wal.sync, wal.idle, lambda: wal.write([append(1, 7, 7)]), lambda: wal.release(1, 2)):
        with pytest.raises(StorageFailed, match="no longer accepts writes"):
            call()
    wal.prepare()
    wal.close()
    disk.crash(random.Random(0), torn=False)
    assert [entry.index for entry in open_log(disk)[1].groups[1].entries] == [1, 2, 3]


# --- no descriptors ---------------------------------------------------------------------------------------------------


def retry_while_full(model: Model, call: Callable[[], object]) -> None:
    """Retry `call` until it no longer raises StorageFull, as the log writer does."""
    while True:
        written = len(model.states)
        try:
            call()
            return
        except StorageFull:
            del model.states[written:]


def no_descriptor_at(call: int, name: str) -> bool:
    """Deny a file descriptor to three calls in a row, starting at number `call`, and check that no data is lost.

    Returns whether the scenario reached that call.
    """
    model = Model(MemoryFileSystem())
    disk = model.disk
    disk.faults.no_descriptor_call, disk.faults.no_descriptor_more = call, 2
    opened: list[Wal] = []
    retry_while_full(model, lambda: opened.append(open_log(disk, REWRITING)[0]))
    for operation in SCENARIOS[name]:
        retry_while_full(model, partial(operation, opened[0], model))
    opened[0].close()
    reached = disk.faults.descriptor_calls >= call
    disk.faults.no_descriptor_call, disk.faults.capacity_bytes = 0, PLENTY
    disk.crash(random.Random(call))
    model.check(open_log(disk)[1])
    return reached


@pytest.mark.parametrize("name", [name for name in SCENARIOS if name != "reserve"])  # "reserve" fills the disk.
def test_log_survives_descriptor_exhaustion_at_every_call(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(patience, "PAUSE_S", 0)
    at_every_call(no_descriptor_at, name)
