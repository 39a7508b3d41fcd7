"""Resuming interrupted snapshot transfers, and handling invalid chunks."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import VoteRequest
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.snapshots.reasons import SnapshotReason
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.consensus.storage.snapshots import CHUNK_BYTES
from paramserver.consensus.transport.interface import Envelope, SnapshotAnswer, SnapshotChunk, SnapshotRequest
from tests.unit.consensus.runtime import members_helpers
from tests.unit.consensus.runtime.cluster import Cluster, Node
from tests.unit.consensus.runtime.snapshots_helpers import SMALL, agree, behind, numbered
from tests.unit.consensus.runtime.transfer_helpers import NARROW, Wire


def start_partial_transfer(options: RuntimeOptions = NARROW) -> tuple[Cluster, Node, int, Wire]:
    """Deliver three of a snapshot's six chunks to the third node, and drop the rest."""
    cluster, leader, third = behind(options, count=200, size=30_000)
    started = cluster.restart(third)
    wire = Wire(cluster, started)
    wire.stop_at = 3 * CHUNK_BYTES
    cluster.until(lambda: len(wire.chunks) == 3)
    cluster.run(100)
    return cluster, leader, third, wire


def test_transfer_resumes_after_reconnection() -> None:
    """The connection closes after three of six chunks. Only the last three are sent when it reopens."""
    cluster, leader, third, wire = start_partial_transfer()
    cluster.network.leave(third)
    cluster.run(1000)
    wire.chunks.clear()
    wire.stop_at = 1 << 60
    cluster.network.join(third, cluster.nodes[third].runtime)
    cluster.network.connect(third)
    cluster.until(lambda: agree(cluster), ms=5000)
    assert wire.offsets == [3 * CHUNK_BYTES, 4 * CHUNK_BYTES, 5 * CHUNK_BYTES]
    assert leader.handle.status().snapshots_sent == 2


def test_chunks_are_not_resent_while_the_link_has_a_backlog() -> None:
    cluster, _, third, wire = start_partial_transfer()
    cluster.network.backlogged.add(third)
    wire.stop_at = 1 << 60
    cluster.run(4 * NARROW.transfer_resend_ms)
    assert len(wire.chunks) == 3
    cluster.network.backlogged.clear()
    cluster.until(lambda: agree(cluster), ms=4 * NARROW.transfer_resend_ms)


def test_a_transfer_ends_when_its_receiver_is_removed() -> None:
    """Otherwise, it would keep one of the node's few turns from the replica's successor, and its file on disk."""
    cluster, leader, third, _ = start_partial_transfer()
    sender = leader.handle._snapshots.sender
    assert sender.active
    members_helpers.change(cluster, tuple(member for member in cluster.members if member != third))
    cluster.until(lambda: not sender.active, ms=NARROW.transfer_timeout_ms // 10)


def test_an_acceptors_transfer_lasts_although_it_tracks_no_peers() -> None:
    """Under Paxos, a replica that does not lead sends its snapshot to the proposer."""
    cluster, leader, third = behind(replace(NARROW, protocol="paxos"), count=200, size=30_000)
    (acceptor,) = cluster.followers()
    cluster.kill(leader.runtime.node)
    wire = Wire(cluster, proposer := cluster.restart(third))
    wire.stop_at = CHUNK_BYTES

    def lose_the_acceptors_campaign(node, envelopes):
        wire.received(node, [envelope for envelope in envelopes if not isinstance(envelope.message, VoteRequest)])

    proposer.runtime.received = lose_the_acceptors_campaign
    cluster.until(lambda: wire.chunks, ms=20_000)
    cluster.run(50)
    assert acceptor.handle._snapshots.sender.is_sending(third)


def test_a_long_transfer_keeps_only_its_own_snapshot_and_the_newest() -> None:
    cluster, leader, _, wire = start_partial_transfer()
    snapshots = leader.handle._snapshots
    being_sent = snapshots.newest
    for _ in range(3):
        cluster.commit(b"more")
        snapshots.want(SnapshotReason.OWNER_ASKED)
        cluster.until(lambda: not snapshots.writer.pending)
    files = cluster.disks[leader.runtime.node].listdir("snapshots/group-1")
    assert sorted(files) == sorted(f"{meta.snapshot_id}.snapshot" for meta in (being_sent, snapshots.newest))
    wire.stop_at = 1 << 60
    cluster.until(lambda: agree(cluster), ms=20_000)


def test_recovery_progress_counts_each_transferred_byte_once() -> None:
    """Half of a snapshot arrives twice, because the receiver discards it. The count pauses during the repetition, and
    ends at twice the snapshot's size: it is received once and loaded once.
    """
    cluster, leader, third, wire = start_partial_transfer()
    receiver = cluster.nodes[third]
    assert receiver.runtime.recovered.total() == 3 * CHUNK_BYTES
    cluster.network.leave(third)
    cluster.run(NARROW.receive_lease_ms + 1000)
    wire.chunks.clear()
    cluster.network.join(third, receiver.runtime)
    cluster.network.connect(third)
    cluster.until(lambda: 2 * CHUNK_BYTES in wire.offsets)
    cluster.run(100)
    assert receiver.runtime.recovered.total() == 3 * CHUNK_BYTES
    wire.stop_at = 1 << 60
    cluster.until(lambda: agree(cluster), ms=20_000)
    assert receiver.runtime.recovered.total() == 2 * leader.handle._snapshots.newest.size_bytes
    assert leader.runtime.recovered.total() == 0, "reading a snapshot for a peer is no recovery"


def restart_during_transfer(end: Callable[[Cluster, int], None]) -> tuple[Cluster, list[int]]:
    """Stop the receiver with `end` halfway through a transfer. Return the cluster and the offsets sent after its
    restart.
    """
    cluster, _, third, _ = start_partial_transfer()
    end(cluster, third)
    again = cluster.restart(third)
    wire = Wire(cluster, again)
    cluster.until(lambda: agree(cluster), ms=20_000)
    assert again.listener.of("restored")
    return cluster, wire.offsets


def test_transfer_resumes_after_receiver_is_killed() -> None:
    _, offsets = restart_during_transfer(lambda cluster, third: cluster.kill(third))
    assert offsets[0] == 3 * CHUNK_BYTES
    assert sorted(set(offsets)) == [3 * CHUNK_BYTES, 4 * CHUNK_BYTES, 5 * CHUNK_BYTES]


def test_transfer_resumes_after_clean_receiver_restart() -> None:
    """The receiver shuts down cleanly in the middle of a transfer. After its restart, only the last three of six
    chunks are sent.
    """

    def stop(cluster: Cluster, third: int) -> None:
        cluster.nodes[third].runtime.stop()
        cluster.quiet()
        cluster.kill(third)

    _, offsets = restart_during_transfer(stop)
    assert sorted(set(offsets)) == [3 * CHUNK_BYTES, 4 * CHUNK_BYTES, 5 * CHUNK_BYTES]


def test_transfer_rewinds_after_receiver_loses_power() -> None:
    """The receiver loses chunks that it acknowledged but did not sync. The sender resumes from an earlier offset."""
    _, offsets = restart_during_transfer(lambda cluster, third: cluster.crash(third))
    first = min(offsets)
    assert first < 3 * CHUNK_BYTES
    assert set(offsets) == set(range(first, 6 * CHUNK_BYTES, CHUNK_BYTES))


def restart_before_install(end: Callable[[Cluster, int], None]) -> tuple[Cluster, Node, list[int]]:
    """Stop the receiver with `end` after the last chunk but before installation, and check that it recovers."""
    cluster, leader, third = behind(count=200, size=30_000)
    started = cluster.restart(third)
    receiving = started.handle._snapshots.receiver
    assert receiving is not None
    offered: list[Any] = []
    receiving._offer = lambda meta, chunk: offered.append(meta)
    cluster.until(lambda: bool(offered))
    cluster.run(10)
    end(cluster, third)
    again = cluster.restart(third)
    wire = Wire(cluster, again)
    cluster.until(lambda: agree(cluster), ms=5000)
    assert again.listener.of("restored")
    return cluster, leader, wire.offsets


def test_snapshot_is_resent_if_receiver_is_killed_before_install() -> None:
    """The receiver acknowledges every chunk and then dies. The sender must resend instead of waiting for the
    installation (seeds 200373, 200571 and 250692).
    """
    _, leader, offsets = restart_before_install(lambda cluster, third: cluster.kill(third))
    assert offsets
    assert leader.handle.status().snapshots_sent == 2, "the closed connection must start a second attempt"


def test_receiver_recovers_from_power_failure_before_install() -> None:
    restart_before_install(lambda cluster, third: cluster.crash(third))


def test_receiver_recovers_from_unnoticed_restart_before_install() -> None:
    """The receiver restarts without its connection closing. It recovers within the original transfer."""

    def end(cluster: Cluster, third: int) -> None:
        del cluster.nodes[third]
        cluster.disks[third].kill()

    _, leader, _ = restart_before_install(end)
    assert leader.handle.status().snapshots_sent == 1


def test_transfer_resumes_at_corrupt_chunk_of_partial_file() -> None:
    """The second chunk is corrupted while the receiver is down. That chunk is sent again, but the first is not."""

    def kill_and_corrupt(cluster: Cluster, third: int) -> None:
        cluster.kill(third)
        (name,) = cluster.disks[third].listdir("snapshots/group-1")
        cluster.disks[third].flip_bit(f"snapshots/group-1/{name}", CHUNK_BYTES + 1000)

    _, offsets = restart_during_transfer(kill_and_corrupt)
    assert CHUNK_BYTES in offsets
    assert 0 not in offsets


def test_recovered_partial_snapshot_is_removed_if_not_resumed() -> None:
    """The receiver restarts and stays disconnected. It deletes the partial file after `receive_lease_ms`."""
    cluster, _, third, _ = start_partial_transfer()
    cluster.kill(third)
    again = cluster.start(third)
    cluster.run(SMALL.receive_lease_ms - 100)
    assert len(cluster.disks[third].listdir("snapshots/group-1")) == 1
    cluster.run(200)
    assert cluster.disks[third].listdir("snapshots/group-1") == []
    assert again.runtime.dropped["snapshot_receipt_expired"] == 0


def test_leader_keeps_snapshot_and_log_for_interrupted_transfer() -> None:
    """The leader writes a newer snapshot while the receiver is disconnected. The transfer resumes with the original
    snapshot (bug: transfer_starts_over).
    """
    cluster, leader, third, wire = start_partial_transfer()
    before = leader.handle._snapshots.newest
    assert before is not None
    cluster.network.leave(third)
    for start in range(0, 200, 10):
        cluster.commit(*numbered(10, start))
        if start == 100:
            leader.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    newest = leader.handle._snapshots.newest
    assert newest is not None
    assert newest.index > before.index
    assert leader.handle.status().core.first_index == before.index + 1  # type: ignore[union-attr]
    wire.stop_at = 1 << 60
    wire.chunks.clear()
    cluster.network.join(third, cluster.nodes[third].runtime)
    cluster.network.connect(third)
    cluster.until(lambda: agree(cluster), ms=5000)
    assert {chunk.meta.snapshot_id for chunk in wire.chunks} == {before.snapshot_id}
    cluster.run(NARROW.transfer_resume_ms)
    name = f"{newest.snapshot_id}.snapshot"
    assert cluster.disks[leader.runtime.node].listdir("snapshots/group-1") == [name], "the old file remains"


def test_log_kept_for_absent_receiver_is_released_after_timeout() -> None:
    """The receiver stays down for longer than `transfer_resume_ms`. The leader then compacts its log fully."""
    cluster, leader, third, _ = start_partial_transfer()
    cluster.kill(third)
    cluster.run(NARROW.transfer_resume_ms + 1000)
    for start in range(0, 200, 10):
        cluster.commit(*numbered(10, start))
    leader.handle._snapshots.want(SnapshotReason.OWNER_ASKED)
    cluster.run(100)
    status = leader.handle.status().core
    assert status is not None
    assert status.first_index == status.snapshot_index + 1


def test_transfer_survives_duplicated_and_reordered_chunks() -> None:
    """The network randomly delays, reorders and duplicates snapshot chunks. The follower still restores the snapshot
    and catches up.
    """
    cluster, _, third = behind(count=200, size=30_000)
    started = cluster.restart(third)
    wire = Wire(cluster, started)
    source, kept = random.Random(1), list[SnapshotChunk]()

    def shuffle(chunk: SnapshotChunk) -> list[SnapshotChunk]:
        kept.append(chunk)
        source.shuffle(kept)
        out = [kept.pop() for _ in range(source.randrange(len(kept) + 1))]
        return out + out[: source.randrange(2)]

    wire.change = shuffle
    cluster.until(lambda: agree(cluster), ms=60_000)
    assert started.listener.of("restored")


def test_overlapping_chunks_are_ignored() -> None:
    """Extra chunks overlap the received data with 100 wrong bytes. The follower still reaches the correct state."""
    cluster, _, third = behind(count=200, size=30_000)
    started = cluster.restart(third)
    wire = Wire(cluster, started)

    def overlap(chunk: SnapshotChunk) -> list[SnapshotChunk]:
        if chunk.offset == 0 or len(wire.chunks) > 12:
            return [chunk]
        data = memoryview(bytes(100) + bytes(chunk.data))
        return [replace(chunk, offset=chunk.offset - 100, data=data, crc=crc32c(data)), chunk]

    wire.change = overlap
    cluster.until(lambda: agree(cluster), ms=20_000)


def test_corrupt_chunks_do_not_renew_receive_lease() -> None:
    """Every chunk has a wrong checksum, so the transfer expires. A later transfer with intact chunks succeeds."""
    cluster, _, third = behind(count=200, size=30_000)
    started = cluster.restart(third)
    wire = Wire(cluster, started)
    wire.change = lambda chunk: [replace(chunk, crc=chunk.crc ^ 1)]
    cluster.run(SMALL.receive_lease_ms + 5000)
    assert started.runtime.dropped["snapshot_receipt_expired"] >= 1
    assert started.runtime.dropped["snapshot_chunk_damaged"] > 3
    wire.change = lambda chunk: [chunk]
    cluster.until(lambda: agree(cluster), ms=60_000)


def test_response_with_offset_beyond_snapshot_is_dropped() -> None:
    """The receiver asks for an offset past the end. The leader drops that response, and the transfer completes."""
    cluster, leader, third, wire = start_partial_transfer()
    meta = leader.handle._snapshots.newest
    assert meta is not None
    response = SnapshotAnswer(
        sender=third,
        to=leader.runtime.node,
        term=leader.handle.leader()[2],
        incarnation=cluster.nodes[third].runtime.incarnation,
        snapshot_id=meta.snapshot_id,
        next_offset=meta.size_bytes + 1,
    )
    leader.runtime.received(third, [Envelope(1, response)])
    assert leader.runtime.dropped["snapshot_answer_stale"] == 1
    wire.stop_at = 1 << 60
    cluster.until(lambda: agree(cluster), ms=5000)


def test_snapshot_transfer_is_rate_limited() -> None:
    """At two chunks per second, a six-chunk snapshot takes two to four seconds of virtual time."""
    options = replace(SMALL, transfer_bytes_per_s=2 * CHUNK_BYTES)
    cluster, _, third = behind(options, count=200, size=30_000)
    started = cluster.restart(third)
    wire = Wire(cluster, started)
    cluster.until(lambda: bool(wire.chunks))
    began = cluster.clock.now
    cluster.until(lambda: agree(cluster), ms=20_000)
    assert 2000 <= cluster.clock.now - began <= 4000


def test_wiped_follower_catches_up_without_new_proposal() -> None:
    """A follower restarts with an empty disk after compaction, and the idle leader resynchronizes it
    (bug: reset_follower_waits_for_proposal).
    """
    cluster, leader, third = behind()
    cluster.disks[third] = MemoryFileSystem()
    last = leader.handle.status().core.last_index  # type: ignore[union-attr]
    cluster.restart(third)
    cluster.until(lambda: agree(cluster), ms=5000)
    assert leader.handle.status().core.last_index == last, "nothing was proposed"  # type: ignore[union-attr]


def test_follower_with_complete_log_can_request_snapshot() -> None:
    """The leader writes and sends a snapshot at the requested index, as a rebuild requires (D1 compared-digests). It
    drops a request from another term.
    """
    cluster = Cluster(options=RuntimeOptions(snapshot_log_bytes_min=1 << 30))
    cluster.commit(*numbered(20))
    leader = cluster.leader()
    follower = cluster.followers()[0]
    sent: list[Any] = []
    send = cluster.network.send

    def watched(sender: int, node: int, channel: Any, envelopes: Any) -> None:
        sent.extend(envelope.message for envelope in envelopes if isinstance(envelope.message, SnapshotChunk))
        send(sender, node, channel, envelopes)

    cluster.network.send = watched  # type: ignore[method-assign]
    request = SnapshotRequest(
        sender=follower.runtime.node,
        to=leader.runtime.node,
        term=leader.handle.leader()[2],
        incarnation=follower.runtime.incarnation,
        index=21,
    )
    for _ in range(2):
        leader.runtime.received(follower.runtime.node, [Envelope(1, request)])
        cluster.run(100)
    assert sent
    assert sent[0].meta.index == 21
    assert sent[0].to == follower.runtime.node
    for change in ({"term": 99}, {"sender": 3 if follower.runtime.node == 2 else 2, "term": 1 << 40}):
        leader.runtime.received(follower.runtime.node, [Envelope(1, replace(request, **change))])  # type: ignore[arg-type]
    assert leader.runtime.dropped["snapshot_request_unexpected"] == 1
