"""When the runtime writes snapshots, and how it sends them to lagging followers."""

from dataclasses import replace

import pytest

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import VoteRequest
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.snapshots.reasons import SnapshotReason
from paramserver.consensus.storage.errors import StorageFull
from paramserver.consensus.transport.interface import Channel, Envelope, SnapshotAnswer, SnapshotChunk
from tests.unit.consensus.runtime.cluster import Cluster, Journal
from tests.unit.consensus.runtime.snapshots_helpers import SMALL, agree, behind, numbered


def test_log_size_triggers_snapshot_and_compaction() -> None:
    """With a 2,000-byte threshold, every node snapshots repeatedly and compacts its log. The leader keeps only one
    file.
    """
    cluster = Cluster(options=SMALL)
    leader = cluster.leader()
    for start in range(0, 100, 10):
        cluster.commit(*numbered(10, start))
    for node in cluster.nodes.values():
        status = node.handle.status()
        assert status.snapshots_written >= 3
        assert status.core.first_index == status.core.snapshot_index + 1
        assert node.writer.releases[-1] == (1, status.core.first_index)
    assert len(cluster.disks[leader.runtime.node].listdir("snapshots/group-1")) == 1


class Deleting(Journal):
    def apply(self, entry):
        return self.commands.clear() if entry.payload == b"delete" else super().apply(entry)

    def size_bytes(self) -> int:
        return sum(map(len, self.commands))


@pytest.mark.parametrize("while_written", [False, True])
def test_shrinking_state_triggers_new_snapshot(while_written: bool) -> None:
    """The state is deleted during or after a snapshot. An empty snapshot replaces the old one, and the log is
    compacted.
    """
    options = RuntimeOptions(snapshot_log_bytes_min=1 << 30, snapshot_shrink_bytes=1000)
    cluster = Cluster(nodes=1, options=options, machine=Deleting)
    node = cluster.leader()
    cluster.commit(*numbered(100))
    if while_written:
        node.threads.held.add("files")
    with node.runtime.event_scope():
        node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.run(50)
    cluster.commit(b"delete")
    node.threads.held.clear()
    cluster.run(200)
    status = node.handle.status()
    assert (status.snapshots_written, node.handle._snapshots.newest.size_bytes) == (2, 0)
    assert status.core.first_index == status.core.snapshot_index + 1
    assert len(cluster.disks[1].listdir("snapshots/group-1")) == 1


def test_entry_count_triggers_snapshot() -> None:
    """Empty entries still use memory, so 100 of them trigger snapshots although the log is far below its size limit."""
    cluster = Cluster(nodes=1, options=RuntimeOptions(snapshot_log_bytes_min=1 << 30, snapshot_entries_bytes=20 * 300))
    for _ in range(10):
        cluster.commit(*[b""] * 10)
    assert cluster.leader().handle.status().snapshots_written >= 3


def test_snapshot_file_and_record_precede_log_release() -> None:
    """The file becomes durable, then its log record is submitted, and only then is the log released
    (bug: log_released_before_record).
    """
    cluster = Cluster(nodes=1, options=SMALL)
    node = cluster.leader()
    disk = cluster.disks[1]
    order: list[str] = []
    node.handle._snapshots.writer._on_recorded = lambda meta: order.append("recorded")  # type: ignore[union-attr]
    submit, release = node.writer.submit, node.writer.release

    def submitted(append, done):  # type: ignore[no-untyped-def]
        if append.install is not None:
            name = f"snapshots/group-1/{append.install.snapshot_id}.snapshot"
            assert name in disk._durable_names
            order.append("record submitted")
        submit(append, done)

    def released(group: int, below: int) -> None:
        order.append("released")
        release(group, below)

    node.writer.submit, node.writer.release = submitted, released  # type: ignore[method-assign]
    cluster.commit(*numbered(40))
    assert order[:3] == ["record submitted", "released", "recorded"]


def test_compaction_keeps_log_tail_for_lagging_peers() -> None:
    cluster = Cluster(
        options=RuntimeOptions(snapshot_log_bytes_min=2000, snapshot_extra_log_bytes=0, keep_bytes_max=1000)
    )
    for start in range(0, 100, 10):
        cluster.commit(*numbered(10, start))
    status = cluster.leader().handle.status().core
    assert 0 < status.snapshot_index + 1 - status.first_index < 20


def test_restart_restores_snapshot_and_replays_log() -> None:
    """All nodes lose power. Each one restores its snapshot and reaches the same state as before."""
    cluster = Cluster(options=SMALL)
    for start in range(0, 70, 10):
        cluster.commit(*numbered(10, start))
    before = cluster.leader().machine.commands
    for node in list(cluster.nodes):
        cluster.crash(node)
    for node in cluster.members:
        cluster.start(node)
    cluster.leader()
    cluster.run(200)
    assert all(node.listener.of("restored") for node in cluster.nodes.values())
    assert all(node.machine.commands == before for node in cluster.nodes.values())


def test_replica_with_missing_snapshot_is_resynchronized(caplog: pytest.LogCaptureFixture) -> None:
    """A stopped follower's snapshot file is deleted. On restart, it logs the problem and gets the leader's state."""
    cluster = Cluster(options=SMALL)
    for start in range(0, 70, 10):
        cluster.commit(*numbered(10, start))
    node = cluster.followers()[0].runtime.node
    cluster.kill(node)
    (name,) = cluster.disks[node].listdir("snapshots/group-1")
    cluster.disks[node].unlink(f"snapshots/group-1/{name}")
    started = cluster.restart(node)
    cluster.commit(b"the others go on")
    cluster.run(1000)
    assert "will be resynchronized from its leader" in caplog.text
    assert "is missing" in caplog.text
    assert started.machine.commands == cluster.leader().machine.commands
    assert started.machine.commands[-1] == b"the others go on"


def test_snapshot_index_matches_captured_state() -> None:
    """A snapshot is requested while entries wait for the apply thread. After a restart, no command is missing or
    duplicated (bug: applied_index_apart).
    """
    cluster = Cluster(nodes=1)
    node = cluster.leader()
    cluster.commit(*numbered(20))
    node.threads.held.add("apply")
    cluster.commit(*numbered(5, 20))
    node.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.commit(*numbered(5, 25))
    node.threads.held.clear()
    cluster.run(100)
    assert node.handle.status().snapshots_written == 1
    before = node.machine.commands
    cluster.crash(1)
    again = cluster.start(1)
    cluster.leader()
    assert again.listener.of("restored")
    assert again.machine.commands == before == numbered(30)


def test_a_full_disk_postpones_the_snapshot() -> None:
    """A snapshot that fails with StorageFull is counted, and is written after space is freed and the retry delay
    passes.
    """
    cluster = Cluster(nodes=1, options=SMALL)
    node = cluster.leader()
    create = node.snapshots.create

    def full(group, meta):  # type: ignore[no-untyped-def]
        raise StorageFull("no space")

    node.snapshots.create = full  # type: ignore[method-assign]
    cluster.commit(*numbered(60))
    assert node.handle.status().snapshots_written == 0
    assert node.runtime.dropped["snapshot_no_space"] == 1
    node.snapshots.create = create  # type: ignore[method-assign]
    cluster.run(SMALL.snapshot_retry_ms)
    cluster.commit(*numbered(60))
    assert node.handle.status().snapshots_written > 0


# --- sending snapshots ----------------------------------------------------------------------------------------------


def test_a_peer_that_fell_behind_catches_up_by_snapshot() -> None:
    """A follower restarts after the leader has compacted its log. It restores one snapshot and then applies new
    commands.
    """
    cluster, leader, third = behind()
    started = cluster.restart(third)
    cluster.until(lambda: agree(cluster), ms=5000)
    assert leader.handle.status().snapshots_sent == 1
    assert started.listener.of("restored")
    cluster.commit(b"and on")
    assert started.machine.commands[-1] == b"and on"


def test_snapshot_larger_than_window_is_sent_without_duplicates() -> None:
    """The chunk sizes add up to exactly the snapshot's size, and only the final chunk is marked as last."""
    cluster, _, third = behind(count=300, size=30_000)
    started = cluster.restart(third)
    chunks: list[SnapshotChunk] = []
    received = started.runtime.received
    window = SMALL.transfer_window_chunks

    def watched(node, envelopes):  # type: ignore[no-untyped-def]
        chunks.extend(envelope.message for envelope in envelopes if isinstance(envelope.message, SnapshotChunk))
        received(node, envelopes)

    started.runtime.received = watched  # type: ignore[method-assign]
    cluster.network.join(third, started.runtime)
    cluster.until(lambda: agree(cluster), ms=5000)
    assert len(chunks) > window
    assert sum(len(chunk.data) for chunk in chunks) == chunks[0].meta.size_bytes
    assert [chunk.last for chunk in chunks] == [False] * (len(chunks) - 1) + [True]


def test_empty_snapshot_is_transferred() -> None:
    """The state machines produce snapshots with no data. A follower that missed 100 commands still restores one."""
    cluster = Cluster(options=SMALL)
    cluster.run(100)
    leader = cluster.leader()
    third = cluster.followers()[-1].runtime.node
    cluster.kill(third)
    for node in cluster.nodes.values():
        node.machine.snapshot = lambda: iter(())  # type: ignore[method-assign]
    for start in range(0, 100, 10):
        cluster.commit(*numbered(10, start))
    started = cluster.restart(third)
    cluster.until(lambda: bool(started.listener.of("restored")), ms=5000)
    assert leader.handle.status().core is not None


def lose(cluster: Cluster, kind: type, every: int) -> dict[str, int]:
    """Lose every n-th message of a kind."""
    counts = {"seen": 0, "lost": 0}
    send = cluster.network.send

    def lossy(sender, node, channel, envelopes):  # type: ignore[no-untyped-def]
        kept: list[Envelope] = []
        for envelope in envelopes:
            if isinstance(envelope.message, kind):
                counts["seen"] += 1
                if counts["seen"] % every == 0:
                    counts["lost"] += 1
                    continue
            kept.append(envelope)
        send(sender, node, channel, kept)

    cluster.network.send = lossy  # type: ignore[method-assign]
    return counts


@pytest.mark.parametrize("kind", [SnapshotChunk, SnapshotAnswer])
def test_transfer_survives_lost_chunks_and_responses(kind: type) -> None:
    cluster, _, third = behind(count=200, size=30_000)
    counts = lose(cluster, kind, every=3)
    cluster.restart(third)
    cluster.until(lambda: agree(cluster), ms=20_000)
    assert counts["lost"] > 0


def test_corrupt_chunk_is_dropped_and_resent() -> None:
    """One bit of the first chunk flips in transit. The follower drops that chunk and still reaches the correct
    state.
    """
    cluster, _, third = behind(count=200, size=30_000)
    started = cluster.restart(third)
    received = started.runtime.received
    broken: list[int] = []

    def corrupt_first_chunk(node, envelopes):  # type: ignore[no-untyped-def]
        out = []
        for envelope in envelopes:
            message = envelope.message
            if isinstance(message, SnapshotChunk) and not broken:
                broken.append(message.offset)
                data = memoryview(bytes([message.data[0] ^ 1]) + bytes(message.data[1:]))
                message = SnapshotChunk(
                    sender=message.sender,
                    to=message.to,
                    term=message.term,
                    incarnation=message.incarnation,
                    meta=message.meta,
                    offset=message.offset,
                    data=data,
                    crc=message.crc,
                    last=message.last,
                )
            out.append(Envelope(envelope.group, message, envelope.note))
        received(node, out)

    started.runtime.received = corrupt_first_chunk  # type: ignore[method-assign]
    cluster.network.join(third, started.runtime)
    cluster.until(lambda: agree(cluster), ms=20_000)
    assert started.runtime.dropped["snapshot_chunk_damaged"] == 1


def test_transfer_restarts_if_receiver_dies_before_first_write() -> None:
    """A follower is killed while its first snapshot write is blocked. After it restarts, the leader sends the
    snapshot again, and it catches up.
    """
    cluster, leader, third = behind(count=200, size=30_000)
    started = cluster.restart(third)
    started.threads.held.add("files")
    cluster.until(lambda: started.handle._snapshots is not None and started.handle._snapshots.receiver.active)
    cluster.kill(third)
    again = cluster.restart(third)
    cluster.until(lambda: agree(cluster), ms=20_000)
    assert leader.handle.status().snapshots_sent >= 2
    assert again.listener.of("restored")


def test_slow_installation_does_not_restart_transfer() -> None:
    """The receiver's log is blocked for longer than the transfer timeout. The snapshot is sent only once
    (bug: transfer_starts_over).
    """
    cluster, leader, third = behind()
    started = cluster.restart(third)
    started.threads.held.add("files")
    cluster.run(200)
    started.threads.held.clear()
    started.writer.held = True
    cluster.run(SMALL.transfer_timeout_ms + 5000)
    assert leader.handle.status().snapshots_sent == 1
    started.writer.held = False
    cluster.until(lambda: agree(cluster), ms=5000)
    assert leader.handle.status().snapshots_sent == 1


def test_stalled_transfer_times_out_and_is_retried() -> None:
    """The bulk channel to a lagging follower is blocked until the transfer times out. The follower catches up once
    the channel is released.
    """
    cluster, leader, third = behind()
    cluster.network.held.add((third, Channel.BULK))
    cluster.restart(third)
    cluster.run(2 * SMALL.transfer_timeout_ms)
    assert leader.runtime.dropped["snapshot_transfer_timeout"] >= 1
    cluster.network.release()
    cluster.until(lambda: agree(cluster), ms=20_000)


def test_leader_keeps_log_after_snapshot_being_sent() -> None:
    """The leader writes newer snapshots during a slow transfer. It keeps the later entries, so one transfer is
    enough.
    """
    cluster, leader, third = behind()
    started = cluster.restart(third)
    started.threads.held.add("files")
    cluster.until(lambda: leader.handle._snapshots is not None and leader.handle._snapshots.sender.active)
    sent = leader.handle._snapshots.newest
    for start in range(0, 200, 10):
        cluster.commit(*numbered(10, start))
    assert sent is not None
    assert leader.handle.status().core.snapshot_index > sent.index
    assert leader.handle.status().core.first_index == sent.index + 1
    started.threads.held.clear()
    cluster.until(lambda: agree(cluster), ms=5000)
    assert leader.handle.status().snapshots_sent == 1


def test_follower_catches_up_when_leader_dies_during_transfer() -> None:
    """The leader is killed while a follower is receiving its snapshot. The two remaining nodes reach the same state."""
    cluster, leader, third = behind(count=200, size=30_000)
    started = cluster.restart(third)
    started.threads.held.add("files")
    cluster.until(lambda: started.handle._snapshots is not None and started.handle._snapshots.receiver.active)
    cluster.kill(leader.runtime.node)
    started.threads.held.clear()
    cluster.until(lambda: agree(cluster), ms=20_000)
    assert len(cluster.nodes) == 2


def test_a_leader_without_a_snapshot_to_send_yet_sends_one_later() -> None:
    """A new leader may still be restoring its own snapshot. It sends nothing until that snapshot is available."""
    cluster, leader, third = behind()
    newest, leader.handle._snapshots.newest = leader.handle._snapshots.newest, None
    cluster.restart(third)
    cluster.run(1000)
    assert leader.handle.status().snapshots_sent == 0
    leader.handle._snapshots.newest = newest
    cluster.until(lambda: agree(cluster), ms=5000)


def test_acknowledgement_of_entire_snapshot_does_not_mark_it_corrupt() -> None:
    """A response to an abandoned transfer acknowledges every byte. The sender finds no chunk left to read, which is
    not an error.
    """
    cluster, leader, third = behind(count=200, size=30_000)
    leader.threads.held.add("files")
    started = cluster.restart(third)
    cluster.until(lambda: leader.handle._snapshots is not None and leader.handle._snapshots.sender.active)
    meta = leader.handle._snapshots.newest
    assert meta is not None
    response = SnapshotAnswer(
        sender=third,
        to=leader.runtime.node,
        term=leader.handle.leader()[2],
        incarnation=started.runtime.incarnation,
        snapshot_id=meta.snapshot_id,
        next_offset=meta.size_bytes,
    )
    leader.runtime.received(third, [Envelope(1, response)])
    leader.threads.held.clear()
    cluster.run(100)
    assert leader.runtime.dropped["snapshot_unreadable"] == 0
    assert leader.handle._snapshots.newest == meta


# --- incomplete and invalid transfers -------------------------------------------------------------------------------


@pytest.mark.parametrize("has_arrived", [False, True])
def test_stalled_transfer_keeps_only_its_own_file(has_arrived: bool) -> None:
    """The follower writes more snapshots meanwhile, and the budget has room for two (W9 log-fits-volume).

    The first of its own snapshots stands in for a received file that is complete, but has not been offered yet.
    """
    cluster = Cluster(options=replace(SMALL, chunk_bytes_min=1))
    cluster.commit(*numbered(50))
    follower = cluster.followers()[0]
    snapshots = follower.handle._snapshots
    cluster.until(lambda: snapshots.newest is not None and not snapshots.writer.pending)
    first = snapshots.newest
    meta = first if has_arrived else replace(first, snapshot_id="other")
    data = memoryview(b"x")
    chunk = SnapshotChunk(
        sender=1, to=2, term=1, incarnation=1, meta=meta, offset=0, data=data, crc=crc32c(data), last=False
    )
    snapshots.receiver.handle_chunk(chunk, term=1)
    for start in range(50, 200, 10):
        cluster.commit(*numbered(10, start))
    cluster.run(100)
    assert snapshots.receiver.active
    names = cluster.disks[follower.runtime.node].listdir("snapshots/group-1")
    complete = {name.removesuffix(".snapshot") for name in names if name.endswith(".snapshot")}
    assert complete - {snapshots.newest.snapshot_id} == ({first.snapshot_id} if has_arrived else set())


def test_partial_snapshot_is_removed_when_lease_expires() -> None:
    """The receiver is partitioned during a transfer. After `receive_lease_ms`, it deletes the partial file."""
    cluster, _, third = behind(count=200, size=30_000)
    started = cluster.restart(third)
    started.threads.held.add("files")
    cluster.until(lambda: started.handle._snapshots is not None and started.handle._snapshots.receiver.active)
    for node in cluster.members:
        cluster.network.cut(node, third)
    started.threads.held.clear()
    cluster.run(SMALL.receive_lease_ms + 1000)
    assert started.runtime.dropped["snapshot_receipt_expired"] == 1
    assert cluster.disks[third].listdir("snapshots/group-1") == []


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({}, "snapshot_chunk_too_short"),
        ({"offset": 990}, "snapshot_chunk_out_of_range"),
        ({"last": True}, "snapshot_chunk_out_of_range"),
        ({"data": memoryview(b"")}, "snapshot_chunk_empty"),
        ({"data": memoryview(bytes(5 << 20))}, "snapshot_chunk_too_long"),
        ({"sender": 3}, "replica_not_on_node"),
        ({"sender": 9}, "snapshot_chunk_of_another_term"),
        ({"term": 2**63 - 1}, "snapshot_chunk_of_another_term"),
    ],
)
def test_bad_chunks_are_counted_and_dropped(change: dict[str, object], reason: str) -> None:
    """A chunk with an invalid size, offset, sender or term is counted by reason and starts no transfer."""
    cluster, leader, _ = behind()
    follower = next(node for node in cluster.followers())
    meta = leader.handle._snapshots.newest
    assert meta is not None
    future = replace(meta, index=meta.index + 1000, snapshot_id="other", size_bytes=1000)
    values: dict[str, object] = {
        "sender": leader.runtime.node,
        "to": follower.runtime.node,
        "term": leader.handle.leader()[2],
        "incarnation": leader.runtime.incarnation,
        "meta": future,
        "offset": 0,
        "data": memoryview(bytes(100)),
        "crc": 0,
        "last": False,
    }
    follower.runtime.received(leader.runtime.node, [Envelope(1, SnapshotChunk(**(values | change)))])  # type: ignore[arg-type]
    assert follower.runtime.dropped[reason] == 1
    assert not follower.handle._snapshots.receiver.active  # type: ignore[union-attr]


def files_of(cluster: Cluster, node: int) -> list[str]:
    return cluster.disks[node].listdir("snapshots/group-1")


@pytest.mark.parametrize("commands_before", [1, 60], ids=["without a recorded snapshot", "with a recorded snapshot"])
def test_snapshots_that_a_hung_log_cannot_record_do_not_fill_the_volume(commands_before: int) -> None:
    """The follower stores one such snapshot at most, and deletes it when it restarts."""
    cluster = Cluster(options=replace(SMALL, install_timeout_ms=3000, transfer_resume_ms=100))
    cluster.commit(*numbered(commands_before))
    follower = cluster.followers()[-1]
    node, recorded = follower.runtime.node, follower.handle._snapshots.newest
    follower.writer.held = True
    for start in range(100, 700, 40):
        cluster.commit(*numbered(40, start))
        cluster.run(1000)
    assert follower.handle._snapshots.installing
    assert follower.runtime.dropped["snapshot_chunk_not_now"]
    before = files_of(cluster, node)

    cluster.kill(node)
    restarted = cluster.start(node)
    cluster.quiet()
    kept = [f"{recorded.snapshot_id}.snapshot"] if recorded else []
    assert (recorded is not None) == (commands_before > 1)
    assert files_of(cluster, node) == kept != before
    cluster.network.connect(node)
    cluster.until(lambda: restarted.machine.commands == cluster.leader().machine.commands)


def test_an_acceptor_ends_its_transfer_once_the_proposer_leads() -> None:
    """The proposer leads before the acceptor has heard that the snapshot is installed. It ignores further chunks, so
    the transfer would keep other groups from one of the node's slots until it timed out.
    """
    cluster, leader, third = behind(replace(SMALL, protocol="paxos"))
    (acceptor,) = cluster.followers()
    acceptor.handle._snapshots.handle_answer = lambda answer: None
    cluster.kill(leader.runtime.node)
    proposer = cluster.restart(third)
    received = proposer.runtime.received

    def lose_the_acceptors_campaign(node, envelopes):
        received(node, [envelope for envelope in envelopes if not isinstance(envelope.message, VoteRequest)])

    proposer.runtime.received = lose_the_acceptors_campaign
    cluster.until(lambda: proposer.handle.ready_to_serve, ms=20_000)
    assert acceptor.handle._snapshots.sender.started == 1
    assert not acceptor.handle._snapshots.sender.active


def test_the_copies_of_the_log_count_as_work_of_the_disk() -> None:
    """Entries wait while the log copies others to free a segment. A healthy disk must not look slow meanwhile."""
    cluster = Cluster(nodes=1)
    node = cluster.leader()
    cluster.run(2000)
    assert node.runtime.fitness.usage.snapshot_bytes_per_s == 0
    node.writer.space.copied_bytes += 1 << 20
    cluster.until(lambda: node.runtime.fitness.usage.snapshot_bytes_per_s > 0)
