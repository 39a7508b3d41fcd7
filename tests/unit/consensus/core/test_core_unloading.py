"""Unloading: the core drops entry payloads from memory, and the host reads them from disk when they are needed."""

import pytest

from paramserver.consensus.core.interface import Entry, EntryKind, HardState, SnapshotMeta
from paramserver.consensus.core.raft import RaftConfig
from paramserver.consensus.core.replica.log import Log, size_of
from paramserver.consensus.core.replica.membership import Membership
from tests.unit.consensus.core.harness import (
    THREE,
    AppendRequest,
    AppendResponse,
    Cluster,
    Disk,
    Host,
    configuration_entry,
    entry,
    follower,
    leader,
    log_of,
    meta,
    of,
)

pytestmark = pytest.mark.usefixtures("scripted_protocol")

TEN = b"x" * 10
NOTHING_KEPT = RaftConfig(unloaded_after_bytes=0)


def loaded(host: Host) -> list[int]:
    """Indexes of commands whose payload is in memory."""
    status = host.core.status()
    entries = [host.core.entry(index) for index in range(status.first_index, status.last_index + 1)]
    return [
        log_entry.index
        for log_entry in entries
        if log_entry is not None and log_entry.kind is EntryKind.NORMAL and not log_entry.stored_bytes
    ]


def leader_with_entries(config: RaftConfig, count: int = 8) -> Host:
    """Return a leader with a no-op and `count` ten-byte entries, none of which a peer has acknowledged."""
    host = leader(config=config)
    host.propose(*[TEN] * count)
    host.persist()
    return host


def test_follower_unloads_only_applied_entries() -> None:
    """A follower applies four of six entries. Only the payloads of the last two stay in memory."""
    host = follower(1, 1, term=1)
    host.append(*(entry(1, index, TEN) for index in range(3, 7)), after=(1, 2), commit=4)
    assert loaded(host) == [3, 4, 5, 6], "entries 1 and 2 were already durable and applied"
    host.persist()
    assert host.core.status().applied_index == 4
    assert loaded(host) == [5, 6]
    assert [log_entry.payload for log_entry in host.applied[2:]] == [TEN, TEN]
    assert host.core.uncommitted_bytes() == 20, "sizes stay known"


def test_leader_keeps_unapplied_entries_in_memory() -> None:
    host = leader_with_entries(NOTHING_KEPT)
    assert loaded(host) == list(range(2, 10))
    host.match(2, 5)
    assert host.core.status().applied_index == 5
    assert loaded(host) == [6, 7, 8, 9]


def test_leader_keeps_payloads_for_lagging_peer_up_to_limit() -> None:
    """The leader keeps up to 45 bytes of applied entries for a responsive peer, and unloads them as it catches up."""
    host = leader_with_entries(RaftConfig(unloaded_after_bytes=45))
    host.match(3, 1)
    host.match(2, 9)
    assert host.core.status().applied_index == 9
    assert loaded(host) == [6, 7, 8, 9], "only the last four entries fit in 45 bytes"
    host.match(3, 8)
    host.tick(10)
    assert loaded(host) == [9]
    host.match(3, 9)
    host.tick(10)
    assert loaded(host) == []


def test_leader_keeps_no_payloads_for_unresponsive_peer() -> None:
    """The leader unloads the entries that a peer lacks once that peer has been silent for 300 ms."""
    host = leader_with_entries(RaftConfig())
    host.match(3, 1)
    host.match(2, 9)
    assert loaded(host) == list(range(2, 10))
    for waited in range(0, 400, 50):
        assert loaded(host) == ([] if waited >= 300 else list(range(2, 10)))
        host.tick(50)
        host.respond_to_round(2, host.core._replication.round, match=9)


def test_unloaded_entries_use_separate_inflight_window() -> None:
    """A lagging peer is sent at most 40 bytes from disk at a time, although the normal window is 200 bytes."""
    config = RaftConfig(
        unloaded_after_bytes=0,
        append_bytes_max=20,
        probe_bytes_max=0,
        inflight_bytes_max=200,
        inflight_stored_bytes_max=40,
    )
    host = leader_with_entries(config, count=20)
    host.match(2, 21)
    assert loaded(host) == []
    host.match(3, 0, incarnation=2)
    host.step(
        host.message(
            AppendResponse, sender=3, incarnation=2, rejected=True, match_index=0, conflict_index=2, last_index=1
        )
    )
    sent = host.match(3, 1, incarnation=2)
    requests = [request for request in of(AppendRequest, sent, to=3) if request.entries]
    assert [log_entry.index for request in requests for log_entry in request.entries] == [2, 3, 4, 5]
    assert all(log_entry.payload == TEN for request in requests for log_entry in request.entries)
    sent = host.match(3, 3, incarnation=2)
    requests = [request for request in of(AppendRequest, sent, to=3) if request.entries]
    assert [log_entry.index for request in requests for log_entry in request.entries] == [6, 7]


def test_core_emits_unloaded_entries_with_size_and_checksum() -> None:
    """The core's append request has empty payloads with the original sizes and checksums, for the host to load."""
    host = leader_with_entries(NOTHING_KEPT, count=3)
    host.match(2, 4)
    progress = host.core._replication.progress[3]
    progress.probe(2)
    host.core._replication.due = True
    ready = host.core.ready()
    (request,) = of(AppendRequest, ready.messages, to=3)
    assert [
        (log_entry.index, log_entry.payload, log_entry.stored_bytes, size_of(log_entry))
        for log_entry in request.entries
    ] == [
        (2, b"", 10, 10),
        (3, b"", 10, 10),
        (4, b"", 10, 10),
    ]
    assert [log_entry.crc for log_entry in request.entries] == [sum(TEN)] * 3


def test_follower_catches_up_from_unloaded_entries() -> None:
    """A follower misses 30 entries, which the leader unloads. After it returns, all replicas have applied all 30."""
    cluster = Cluster(*(Host(replica, THREE, config=NOTHING_KEPT) for replica in (1, 2, 3)))
    cluster.hosts[1].core.tick(300)
    cluster.settle()
    first = cluster.leader()
    cluster.down.add(3)
    payloads = [b"%d" % number for number in range(30)]
    for payload in payloads:
        first.propose(payload)
        cluster.settle()
    assert loaded(first) == []
    cluster.down.clear()
    cluster.run(1000)
    for host in cluster.up():
        assert [log_entry.payload for log_entry in host.applied if log_entry.kind is EntryKind.NORMAL] == payloads
        assert loaded(host) == []


def test_configuration_entries_are_not_unloaded() -> None:
    """A follower commits a configuration entry and a normal entry. Only the configuration entry keeps its payload in
    memory.
    """
    host = follower(1, term=1)
    host.append(configuration_entry(1, 2, THREE), entry(1, 3, TEN), after=(1, 1), commit=3)
    host.persist()
    assert loaded(host) == []
    kept = host.core.entry(2)
    assert kept is not None
    assert kept.payload


@pytest.mark.parametrize("kind", EntryKind)
@pytest.mark.parametrize("length", [0, 10])
def test_unloaded_entry_releases_its_receive_buffer(kind: EntryKind, length: int) -> None:
    """Even the empty payload of a no-op is a view that could keep a frame of megabytes alive."""
    frame = bytearray(1000)
    received = Entry(1, 1, kind, memoryview(frame)[5 : 5 + length].toreadonly(), 0)
    kept = received.left_out()
    assert len(kept.payload) + kept.stored_bytes == length
    del received
    frame.clear()  # BufferError while anything refers to it
    assert kept.left_out() == kept


def test_recovered_unloaded_entries_can_be_applied_and_overwritten() -> None:
    """A replica starts with four unloaded entries. It applies the first two, and a new leader replaces the rest."""
    originals = log_of(1, 1, 1, 1)
    disk = Disk(HardState(1, 0, 2), [log_entry.left_out() for log_entry in originals])
    host = Host(2, disk=disk)
    assert loaded(host) == []
    host.persist()
    assert [log_entry.index for log_entry in host.applied] == [1, 2]
    assert host.core.entry(2) is not None
    other = [entry(2, index, TEN) for index in (3, 4, 5)]
    host.heartbeat(term=2)
    host.append(*other, after=(1, 2), term=2, commit=3)
    assert loaded(host) == [3, 4, 5], "the new entries must stay loaded until they are durable and applied"
    host.persist()
    assert loaded(host) == [4, 5]
    assert disk.entries[2:] == other


@pytest.mark.parametrize("term", [1, 2])
def test_snapshot_restore_resets_unloaded_index(term: int) -> None:
    """A snapshot at index 2 replaces four unloaded entries. New entries 3 and 4 can be unloaded only once durable."""
    log = Log([log_entry.left_out() for log_entry in log_of(1, 1, 1, 1)], None, Membership(1, THREE))
    assert log.unloaded == 4
    log.restore(meta(2, term), commit_index=0)
    assert log.unloaded == 2
    log.merge([entry(2, index, TEN) for index in (3, 4)], commit_index=2)
    log.issue(1, bytes_max=100)
    log.issue(2, bytes_max=100)
    log.durable(1)
    log.unload(4)
    assert log.entry(4) == entry(2, 4, TEN), "only the snapshot is durable"
    log.durable(2)
    log.unload(4)
    assert log.entry(4) == entry(2, 4, TEN).left_out()
    log.compact(SnapshotMeta(3, 2, THREE, "s"), keep_from=4)
    log.unload(4)
    assert (log.first_index, log.bytes_above(3)) == (4, 10)
