"""Writing snapshots concurrently with apply (W6 snapshot-order).

A snapshot is written in pieces, within a memory budget, and at a lower priority than the log.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.configuration import encode_configuration
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, Entry, EntryKind, Payload
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.machine import MachineHost
from paramserver.consensus.runtime.snapshots.rate_limit import RateLimit
from paramserver.consensus.runtime.snapshots.reasons import SnapshotReason
from tests.unit.consensus.runtime.cluster import Cluster, Journal, Node
from tests.unit.consensus.runtime.snapshots_helpers import numbered

PIECES = RuntimeOptions(
    snapshot_log_bytes_min=1 << 30, keep_bytes_max=0, snapshot_piece_bytes=1, snapshot_budget_bytes=1000
)


class CopyOnWriteJournal(Journal):
    """Simulates copy-on-write: each entry applied during a snapshot uses extra memory equal to its length."""

    def __init__(self) -> None:
        super().__init__()
        self.lent = 0
        self.peak = 0
        self.writing = False

    def apply(self, entry: Entry) -> Any:
        if self.writing:
            self.lent += len(entry.payload)
            self.peak = max(self.peak, self.lent)
        return super().apply(entry)

    def snapshot(self) -> Iterator[Payload]:
        self.writing, self.lent = True, 0
        return super().snapshot()

    def lent_bytes(self, entry: Entry | None = None) -> int:
        return self.lent + (len(entry.payload) if entry is not None else 0) if self.writing else 0

    def end_snapshot(self) -> None:
        self.writing, self.lent = False, 0


def single_node(options: RuntimeOptions = PIECES) -> tuple[Cluster, Node]:
    cluster = Cluster(nodes=1, options=options, machine=CopyOnWriteJournal)
    return cluster, cluster.leader()


def start_blocked_snapshot(cluster: Cluster, node: Node) -> None:
    """Start a snapshot with the files thread blocked, so that nothing is written yet."""
    node.threads.held.add("files")
    with node.runtime.event_scope():
        node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.quiet()


def test_entries_applied_during_snapshot_are_excluded_from_it() -> None:
    """Five commands are applied while a snapshot of ten is written. The file holds ten, and a restart recovers all
    15.
    """
    cluster, node = single_node()
    cluster.commit(*numbered(10))
    start_blocked_snapshot(cluster, node)
    cluster.commit(*numbered(5, 10))
    assert len(node.machine.commands) == 15
    node.threads.held.clear()
    cluster.run(50)
    meta = node.handle._snapshots.newest
    assert meta is not None
    assert meta.index == 11, "ten commands and the no-op"
    held = Journal()
    held.restore(node.snapshots.read(1, meta.snapshot_id))
    assert held.commands == numbered(10)
    cluster.crash(1)
    again = cluster.start(1)
    cluster.leader()
    cluster.run(50)
    assert again.machine.commands == numbered(15)


def test_snapshot_pieces_interleave_with_apply_jobs() -> None:
    """Each piece is a separate job, and new commands are applied before the last piece is written."""
    cluster, node = single_node()
    cluster.commit(*numbered(10))
    start_blocked_snapshot(cluster, node)
    seen: list[str] = []
    run = node.threads.run

    def watched(thread: str, work: Any, done: Any) -> None:
        seen.append(thread)
        run(thread, work, done)

    node.threads.run = watched  # type: ignore[method-assign]
    node.threads.held.clear()
    for number in range(4):
        cluster.propose(b"%d" % number)
        node.writer.work()
        node.threads.work()
    cluster.run(50)
    order = "".join("f" if thread == "files" else "a" for thread in seen)
    assert "af" in order.strip("f"), order
    assert order.count("f") >= 10, "each piece must be a separate job"
    assert node.handle.status().snapshots_written == 1


def test_apply_pauses_when_snapshot_memory_budget_is_exhausted() -> None:
    """With the snapshot blocked, apply stops just under the budget. All commands are applied once writing resumes."""
    cluster, node = single_node()
    machine = node.machine
    assert isinstance(machine, CopyOnWriteJournal)
    cluster.commit(*numbered(10))
    start_blocked_snapshot(cluster, node)
    outcomes = [cluster.propose(payload) for payload in numbered(40, 10)]
    cluster.quiet()
    assert 900 < machine.lent <= PIECES.snapshot_budget_bytes
    assert len(machine.commands) < 50, "the remaining commands must wait"
    assert node.handle.status().core.applied_index == len(machine.commands) + 1  # type: ignore[union-attr]
    node.threads.held.clear()
    cluster.run(50)
    assert machine.commands == numbered(50)
    assert [len(outcome) for outcome in outcomes] == [1] * 40
    assert machine.peak <= PIECES.snapshot_budget_bytes
    assert node.handle.status().snapshots_written == 1


def test_stalled_snapshot_is_aborted_so_apply_can_resume() -> None:
    """A snapshot blocks apply for `snapshot_wait_ms` and is aborted. Its file is removed, and a later snapshot
    succeeds.
    """
    cluster, node = single_node()
    cluster.commit(*numbered(10))
    start_blocked_snapshot(cluster, node)
    node.threads.held.clear()
    node.threads.work()
    node.threads.held.add("files")
    assert len(cluster.disks[1].listdir("snapshots/group-1")) == 1
    for payload in numbered(40, 10):
        cluster.propose(payload)
    cluster.run(PIECES.snapshot_wait_ms - 100)
    assert len(node.machine.commands) < 50
    cluster.run(200)
    assert node.machine.commands == numbered(50)
    assert node.runtime.dropped["snapshot_too_slow"] == 1
    node.threads.held.clear()
    cluster.run(100)
    assert node.handle.status().snapshots_written == 0
    assert cluster.disks[1].listdir("snapshots/group-1") == [], "the partial file must be removed"
    cluster.run(PIECES.snapshot_retry_ms)
    node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.run(50)
    assert node.handle.status().snapshots_written == 1


def test_snapshot_yields_to_busy_log_without_starving() -> None:
    """While the log is busy, a piece is written only after `snapshot_yield_ms`. The rest follows when the log is
    idle.
    """
    cluster, node = single_node()
    cluster.commit(*numbered(3))
    busy = True
    object.__setattr__(node.handle._snapshots.writer._services, "log_busy", lambda: busy)  # type: ignore[union-attr]
    node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.quiet()
    work = node.handle._snapshots.writer._work  # type: ignore[union-attr]
    assert work is not None
    assert work.writer is None, "nothing is written yet"
    cluster.run(PIECES.snapshot_yield_ms)
    assert work.writer is not None
    assert not work.written, "only one piece may be written per wait"
    busy = False
    cluster.run(20)
    assert work.written


def test_snapshot_writing_is_rate_limited() -> None:
    """At 1,000 bytes per second, writing takes about one virtual millisecond per byte."""
    cluster, node = single_node(
        RuntimeOptions(snapshot_log_bytes_min=1 << 30, snapshot_piece_bytes=100, snapshot_bytes_per_s=1000)
    )
    cluster.commit(*numbered(30))
    node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    began = cluster.clock.now
    cluster.until(lambda: node.handle.status().snapshots_written == 1, ms=20_000)
    size = node.handle._snapshots.newest.size_bytes  # type: ignore[union-attr]
    assert size - 300 < cluster.clock.now - began < size + 300


def test_pace_enforces_average_rate() -> None:
    """A limit of 10,000 bytes per second admits about 100,000 bytes in ten seconds. A rate of zero does not block."""
    rate_limit, now, sent = RateLimit(10_000), 0, 0
    while now < 10_000:
        if rate_limit.may(now):
            rate_limit.took(500, now)
            sent += 500
        now += 7
    assert 99_000 <= sent <= 103_000
    assert RateLimit(0).may(0)


def test_snapshot_at_same_index_replaces_corrupt_one() -> None:
    """An idle leader's snapshot is corrupted. The next one has the same index and a new ID, and a restart can use
    it.
    """
    cluster, node = single_node()
    cluster.commit(*numbered(10))
    node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.run(50)
    first = node.handle._snapshots.newest
    (name,) = cluster.disks[1].listdir("snapshots/group-1")
    cluster.disks[1].flip_bit(f"snapshots/group-1/{name}", 60)
    node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.run(50)
    second = node.handle._snapshots.newest
    assert first is not None
    assert second is not None
    assert first.index == second.index
    assert first.snapshot_id != second.snapshot_id
    assert cluster.disks[1].listdir("snapshots/group-1") == [f"{second.snapshot_id}.snapshot"]
    cluster.crash(1)
    again = cluster.start(1)
    cluster.leader()
    assert again.machine.commands == numbered(10)


def test_corrupt_manifest_found_during_cleanup_triggers_new_snapshot() -> None:
    """Cleanup cannot read the newest snapshot's manifest. The node keeps running and replaces that snapshot."""
    cluster, node = single_node()
    cluster.commit(*numbered(10))
    node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.run(50)
    (name,) = cluster.disks[1].listdir("snapshots/group-1")
    path = f"snapshots/group-1/{name}"
    cluster.disks[1].flip_bit(path, len(cluster.disks[1].read(path)) - 20)
    with node.runtime.event_scope():
        node.handle._snapshots._tidy()
    cluster.run(50)
    assert node.runtime.dropped["snapshot_unreadable"] == 1
    assert node.handle.status().snapshots_written == 2, "a replacement must be written"
    assert name not in cluster.disks[1].listdir("snapshots/group-1")


def test_requests_during_snapshot_start_no_concurrent_snapshot() -> None:
    """Two requests during a write add no snapshot. A later request does, and both snapshots get a log record
    (bug: log_released_before_record).
    """
    cluster, node = single_node()
    cluster.commit(*numbered(10))
    start_blocked_snapshot(cluster, node)
    node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.commit(*numbered(5, 10))
    node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    node.threads.held.clear()
    cluster.run(50)
    assert node.handle.status().snapshots_written == 1
    node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.run(50)
    assert node.writer.log == ["record 11", "record 16"]


# --- the configuration ----------------------------------------------------------------------------------------------


def configuration_entry(index: int, payload: bytes) -> Entry:
    return Entry(1, index, EntryKind.CONFIGURATION, payload, crc32c(payload))


def test_a_snapshot_carries_the_configuration_that_was_applied() -> None:
    """A snapshot holds the initial configuration until a new one is applied
    (bug: snapshot_keeps_stale_configuration).
    """
    first, joint = Configuration((1, 2, 3)), Configuration((1, 2, 4), outgoing=(1, 2, 3), next_replica=5)
    host = MachineHost(group=1, machine=Journal(), configuration=first, node=1, incarnation=1, load=tuple)
    host.apply((Entry(1, 1, EntryKind.NOOP, b"", 0),))
    for number, configuration in ((1, first), (2, joint)):
        capture = host.capture(number)
        assert capture is not None
        assert capture.meta.configuration == configuration
        host.apply((configuration_entry(number + 1, encode_configuration(joint)),))
    assert host.position() == (3, 1)


def test_no_snapshot_is_written_at_index_zero() -> None:
    """Its record would match no log entry, and would therefore replace the entire log (simulator seed 36)."""
    cluster, node = single_node()
    host = MachineHost(group=1, machine=Journal(), configuration=Configuration((1,)), node=1, incarnation=1, load=tuple)
    assert host.capture(1) is None
    cluster.leader()
    node.handle._machine._index = 0
    node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.run(50)
    assert node.handle.status().snapshots_written == 0
    assert not node.handle._snapshots.writer.active  # type: ignore[union-attr]


def test_applying_invalid_configuration_entry_is_fatal() -> None:
    host = MachineHost(group=1, machine=Journal(), configuration=Configuration((1,)), node=1, incarnation=1, load=tuple)
    with pytest.raises(InvariantViolated, match="not a valid configuration"):
        host.apply((configuration_entry(1, b"x"),))


def test_applying_entry_with_wrong_checksum_is_fatal() -> None:
    host = MachineHost(group=1, machine=Journal(), configuration=Configuration((1,)), node=1, incarnation=1, load=tuple)
    payload = b"some command"
    with pytest.raises(InvariantViolated, match="damaged"):
        host.apply((Entry(1, 1, EntryKind.NORMAL, payload, crc32c(payload) ^ 1),))
