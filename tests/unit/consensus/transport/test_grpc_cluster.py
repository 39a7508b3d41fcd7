"""Three complete nodes with real logs on loopback: failover, catch-up, and isolation of control from bulk traffic."""

import asyncio
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import AppendRequest, Entry, EntryKind, NodeId
from paramserver.consensus.core.raft import RaftConfig
from paramserver.consensus.runtime.interface import Committed
from paramserver.consensus.transport.interface import Channel, Envelope
from paramserver.consensus.transport.sockets.reader import FrameReader
from tests.unit.consensus.transport.full_nodes import PATIENT, FullCluster, FullNode
from tests.unit.consensus.transport.network import until


def test_three_nodes_elect_replicate_and_survive_a_stopped_leader(tmp_path: Path) -> None:
    """The leader stops after 20 commands. The others commit another, and the old leader catches up after a restart."""

    async def main() -> None:
        async with FullCluster(tmp_path) as cluster:
            for number in range(20):
                assert isinstance(await cluster.propose(b"%d" % number), Committed)
            await until(lambda: cluster.agree(20))
            leader = (await cluster.leader()).node
            await cluster.stop(leader)
            assert isinstance(await cluster.propose(b"after"), Committed)
            await cluster.start(leader)
            await until(lambda: cluster.agree(21))

    asyncio.run(main())


def test_cluster_recovers_after_all_nodes_restart(tmp_path: Path) -> None:
    """All nodes restart on their data directories. They apply the ten earlier commands and commit a new one."""

    async def main() -> None:
        async with FullCluster(tmp_path) as cluster:
            for number in range(10):
                await cluster.propose(b"%d" % number)
            for node in list(cluster.nodes):
                await cluster.stop(node)
            await asyncio.gather(*(cluster.start(node) for node in cluster.members))
            await until(lambda: cluster.agree(10))
            assert isinstance(await cluster.propose(b"on"), Committed)

    asyncio.run(main())


def _compacted(node: FullNode) -> bool:
    core = node.handle.status().core
    return core is not None and core.first_index > 2


def test_a_node_that_fell_behind_catches_up_by_snapshot(tmp_path: Path) -> None:
    """The other nodes compact their logs while a follower is down. It restores a snapshot and then applies new
    commands.
    """
    options = replace(PATIENT, snapshot_log_bytes_min=200_000, snapshot_extra_log_bytes=0, keep_bytes_max=0)

    async def main() -> None:
        async with FullCluster(tmp_path, options) as cluster:
            await cluster.propose(b"first")
            leader = await cluster.leader()
            lagging = next(node for node in cluster.nodes if node != leader.node)
            await cluster.stop(lagging)
            for number in range(60):
                await cluster.propose(b"%d" % number + bytes(50_000))
            # Wait for both nodes, because either may lead and would send entries if it still had them.
            await until(lambda: all(_compacted(node) for node in cluster.nodes.values()))
            started = await cluster.start(lagging)
            await until(lambda: cluster.agree(61))
            await until(lambda: started.listener.of("restored"))  # This callback follows the state change.
            await cluster.propose(b"on")
            await until(lambda: cluster.agree(62))

    asyncio.run(main())


class BulkBlocker:
    """Stops the given nodes from reading large frames on their bulk connections between `hold` and `release`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._nodes: set[NodeId] = set()
        self._free = threading.Event()
        real = FrameReader._receive_blocking

        def frame(reader: FrameReader) -> None:
            if reader.hello.to_node in self._nodes:
                self._free.wait()
            real(reader)

        monkeypatch.setattr(FrameReader, "_receive_blocking", frame)

    def hold(self, *nodes: NodeId) -> None:
        self._nodes |= set(nodes)

    def release(self) -> None:
        self._free.set()


def test_blocked_bulk_connection_causes_no_election(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower stops reading entries. Heartbeats continue, so the leader and term stay the same
    (bug: control_over_bulk).
    """
    blocker = BulkBlocker(monkeypatch)
    raft = RaftConfig(election_timeout_ms=2000)  # The shared event loop also handles the payloads.
    longest_timeout_ms = raft.election_timeout_ms + raft.election_spread_ms + 2 * raft.place_delay_ms
    beats = longest_timeout_ms // raft.heartbeat_ms + 1
    options = replace(PATIENT, raft=raft)

    async def main() -> None:
        async with FullCluster(tmp_path, options) as cluster:
            leader = await cluster.leader()
            term = leader.handle.leader()[2]
            follower = next(node for node in cluster.nodes.values() if node is not leader)
            blocker.hold(follower.node)
            payload = bytes(1 << 20)
            for _ in range(12):
                leader.handle.propose(payload, crc32c(payload), lambda _: None)
            follower.listener.own_note = b"alive"
            # This many heartbeats take longer than the longest election timeout.
            await until(lambda: leader.listener.notes.count((follower.node, b"alive")) >= beats, seconds=20)
            assert leader.handle.ready_to_serve
            assert {node.handle.leader()[2] for node in cluster.nodes.values()} == {term}
            assert follower.listener.of("leader")[-1] == ("leader", leader.node, term)
            blocker.release()
            await until(lambda: cluster.agree(12))

    asyncio.run(main())


def filler_messages(sender: NodeId, to: NodeId) -> tuple[Channel, list[Envelope]]:
    """Return 12 MiB of appends for an unknown group. They fill a connection and are dropped on arrival."""
    payload = bytes(1 << 20)
    entry = Entry(1, 1, EntryKind.NORMAL, payload, crc32c(payload))
    request = AppendRequest(
        sender=sender, to=to, term=1, incarnation=1, previous_index=0, previous_term=0, commit=0, entries=(entry,)
    )
    return Channel.BULK, [Envelope(99, request)] * 12


def test_election_succeeds_while_bulk_connections_are_blocked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader stops while neither follower reads bulk traffic. They still elect a leader
    (bug: control_over_bulk).
    """
    blocker = BulkBlocker(monkeypatch)

    async def main() -> None:
        async with FullCluster(tmp_path) as cluster:
            leader = await cluster.leader()
            term = leader.handle.leader()[2]
            others = [node for node in cluster.nodes.values() if node is not leader]
            blocker.hold(*(node.node for node in others))
            payload = bytes(1 << 20)
            for node in others:
                # Fill the bulk connections between the two followers.
                to = next(other for other in others if other is not node)
                node.runtime._transport.send(to.node, *filler_messages(node.node, to.node))
            for _ in range(4):
                leader.handle.propose(payload, crc32c(payload), lambda _: None)
            await cluster.stop(leader.node)
            await until(lambda: max(node.handle.leader()[2] for node in others) > term, seconds=20)
            await until(lambda: any(node.handle.status().core.role.name == "LEADER" for node in others), seconds=20)
            blocker.release()
            await cluster.leader()

    asyncio.run(main())
