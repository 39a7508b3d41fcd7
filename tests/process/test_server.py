"""Tests of the wire protocol and of server restarts, using real servers and only the generated gRPC stubs."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import grpc
import numpy as np
import pytest

from paramserver.admin import status
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as services
from tests.process.raw_client import (
    BLOCK_ELEMENTS,
    LONG_LEASE,
    LONG_LEASE_MS,
    STEADY,
    TIMEOUT_S,
    Client,
    block_of,
    blocks_of,
    caught_up,
    detail,
    spec,
)

BLOCKS = 6
RATE = np.float32(0.5)
SMALL = ServerOptions(flags=("--segment-bytes", str(1 << 20), *LONG_LEASE))
"""Small log segments, which avoid zeroing nine 64 MiB files at each start."""
STABLE_OPTIONS = ServerOptions(flags=(*SMALL.flags, *STEADY))
"""Options that keep leaders in place, because a leader change would end the tests' open streams."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(3, folder=tmp_path_factory.mktemp("cluster"), options=STABLE_OPTIONS) as running:
        caught_up(running)
        yield running


@pytest.fixture
def anna(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster, "anna") as client:
        yield client.open_session()


@pytest.fixture
def bert(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster, "bert") as client:
        yield client.open_session()


def numbers(seed: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(BLOCKS * BLOCK_ELEMENTS, dtype=np.float32)


class Ranks:
    """Two ranks of one model, with a stream to each group."""

    def __init__(self, model: pb.ModelDescription, clients: list[Client]) -> None:
        self.model = model
        self.claims = [client.claim_rank(model, rank) for rank, client in enumerate(clients)]
        # Only the view of the last claim includes both ranks.
        self.claims[0].view.CopyFrom(self.claims[1].view)
        self.streams = [
            {shard.group: client.ranked(model, shard.group, rank, self.claims[rank]) for shard in model.shards}
            for rank, client in enumerate(clients)
        ]

    def step(self, step: int, gradients: list[np.ndarray]) -> list[np.ndarray]:
        """Push all blocks from both ranks, and return the new weights that each rank received."""
        for rank, gradient in enumerate(gradients):
            for group, block in blocks_of(self.model):
                self.streams[rank][group].push(block, step, block_of(gradient, block))
        seen = []
        for streams in self.streams:
            weights = np.empty(BLOCKS * BLOCK_ELEMENTS, np.float32)
            for group, _ in blocks_of(self.model):
                frame = streams[group].receive()
                assert (frame.header.status, frame.header.version) == (pb.APPLIED, step + 1)
                block_of(weights, frame.header.block)[:] = np.frombuffer(frame.payload, "<f4")
            seen.append(weights)
        return seen

    def close(self) -> None:
        for streams in self.streams:
            for stream in streams.values():
                stream.cancel()


def expected(weights: np.ndarray, gradients: list[np.ndarray]) -> np.ndarray:
    return weights - RATE * ((gradients[0] + gradients[1]) / np.float32(2))


def test_two_ranks_create_train_and_pull_model(cluster: Cluster, anna: Client, bert: Client) -> None:
    """Two ranks complete three SGD steps. Both receive the expected weights, and every replica serves them."""
    model = anna.create(spec("step"))
    assert bert.create(spec("step")).model == model.model
    weights = numbers(0)
    opened = anna.initialise(model, weights)
    assert opened.open
    ranks = Ranks(opened, [anna, bert])
    assert [claim.lowest_version for claim in ranks.claims] == [0, 0]
    for step in range(3):
        gradients = [numbers(10 + 2 * step), numbers(11 + 2 * step)]
        weights = expected(weights, gradients)
        for seen in ranks.step(step, gradients):
            np.testing.assert_array_equal(seen, weights)
    caught_up(cluster)
    for node in cluster.addresses:  # Every replica serves both exact and minimum versions.
        np.testing.assert_array_equal(anna.pull(opened, node=node, version=3), weights)
        np.testing.assert_array_equal(anna.pull(opened, node=node, min_version=1), weights)
    ranks.close()


def test_resent_step_gets_duplicate_and_changes_nothing(anna: Client, bert: Client) -> None:
    """Rank 0 pushes step 0 again. Each block responds with DUPLICATE and the unchanged weights of version 1."""
    model = anna.create(spec("again"))
    weights = numbers(1)
    opened = anna.initialise(model, weights)
    ranks = Ranks(opened, [anna, bert])
    gradients = [numbers(2), numbers(3)]
    after, _ = ranks.step(0, gradients)
    for group, block in blocks_of(opened):
        ranks.streams[0][group].push(block, 0, block_of(gradients[0], block))
        reply = ranks.streams[0][group].receive()
        assert (reply.header.status, reply.header.version) == (pb.DUPLICATE, 1)
        np.testing.assert_array_equal(np.frombuffer(reply.payload, "<f4"), block_of(after, block))
    ranks.close()


def test_reclaiming_rank_ends_streams_of_old_view(anna: Client, bert: Client) -> None:
    """Rank 1 is claimed again. The raw streams of both ranks fail with VIEW_CHANGED and the new view number."""
    model = anna.create(spec("view"))
    opened = anna.initialise(model, numbers(1))
    ranks = Ranks(opened, [anna, bert])
    claim = bert.claim_rank(opened, 1)
    assert (claim.lease_epoch, claim.view.number) == (2, ranks.claims[1].view.number + 1)
    for streams in ranks.streams:
        for stream in streams.values():
            with pytest.raises(grpc.RpcError) as caught:
                stream.receive()
            assert detail(caught.value).reason == "VIEW_CHANGED"
            assert detail(caught.value).view == claim.view.number
    ranks.close()


def test_claim_of_held_rank_reports_holder_and_lease_expiry(anna: Client, bert: Client) -> None:
    """A second client claims a rank that is already held. The RANK_TAKEN error names the holder and the time left on
    its lease.
    """
    model = anna.create(spec("held"))
    anna.claim_rank(model, 0)
    with pytest.raises(grpc.RpcError) as caught:
        bert.claim_rank(model, 0)
    assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    error_detail = detail(caught.value)
    assert error_detail.reason == "RANK_TAKEN"
    assert "anna" in error_detail.holder
    assert error_detail.holder_name == "anna"
    assert 0 < error_detail.lease_ends_ms <= LONG_LEASE_MS


def test_unrenewed_lease_expires(tmp_path: Path) -> None:
    """A client does not renew its 2 s lease. Another client then claims the rank with lease epoch 2."""
    options = ServerOptions(flags=("--segment-bytes", str(1 << 20), "--lease-ms", "2000"))
    with (
        Cluster(1, folder=tmp_path, options=options) as cluster,
        Client(cluster, "anna").open_session() as anna,
        Client(cluster, "bert").open_session() as bert,
    ):
        model = anna.create(spec("expires"))
        anna.claim_rank(model, 0)

        def taken() -> pb.ClaimRankResponse | None:
            try:
                return bert.claim_rank(model, 0)
            except grpc.RpcError:
                return None

        assert cluster.wait_for(taken, "the end of the lease", 10, poll_s=0.2).lease_epoch == 2


def test_lease_renewal_requires_current_epoch(cluster: Cluster, anna: Client) -> None:
    """Renewing with the current epoch returns a full lease. A different epoch gets STALE_LEASE."""
    model = anna.create(spec("renews"))
    claim = anna.claim_rank(model, 0)
    fields = {"session": anna.session, "secret": anna.secret, "model": model.model, "rank": 0}
    response = anna.call("RenewLease", pb.RenewLeaseRequest(**fields, lease_epoch=claim.lease_epoch))
    assert response.lease_ms == LONG_LEASE_MS
    with pytest.raises(grpc.RpcError) as caught:
        anna.call("RenewLease", pb.RenewLeaseRequest(**fields, lease_epoch=claim.lease_epoch + 1))
    assert detail(caught.value).reason == "STALE_LEASE"


def test_every_leader_is_announced(cluster: Cluster, anna: Client) -> None:
    """Each node's announcement stream lists the groups that it leads, with its own address."""
    leaders = cluster.await_leaders(range(4))
    for node, address in cluster.addresses.items():
        stub = services.WatchStub(anna.channel(address))
        stream = stub.Announcements(pb.AnnouncementsRequest(cluster=anna.cluster_id, client="test"), timeout=TIMEOUT_S)
        own = {group for group, leader in leaders.items() if leader == node}
        announced = (notice for notice in stream if not notice.directory)
        heard = [next(announced) for _ in own]
        assert {notice.group for notice in heard} == own
        assert {(notice.node, notice.address) for notice in heard} <= {(node, address)}
        stream.cancel()


def test_follower_redirects_push_to_leader(cluster: Cluster, anna: Client) -> None:
    """A push stream to a follower fails with NOT_LEADER and the leader's address."""
    model = anna.create(spec("redirect"))
    group = model.shards[0].group
    leader = cluster.leader_of(group)
    follower = next(node for node in cluster.addresses if node != leader)
    stream = anna.stream(model, group, node=follower, rank=0, lease_epoch=1, view=2)
    with pytest.raises(grpc.RpcError) as caught:
        stream.receive()
    error_detail = detail(caught.value)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert (error_detail.reason, error_detail.group, error_detail.leader_address) == (
        "NOT_LEADER",
        group,
        cluster.addresses[leader],
    )
    stream.cancel()


def test_wiped_node_cannot_rejoin_under_old_id(tmp_path: Path) -> None:
    """Node 2 starts with an empty directory. It suggests `node replace` and does not become ready, even on restart."""
    with Cluster(3, folder=tmp_path, options=replace(SMALL, flags=(*SMALL.flags, "--heal-after=0"))) as cluster:
        cluster.kill(2)
        shutil.rmtree(cluster.data_folder(2))
        cluster.servers[2].start()
        server = cluster.servers[2]
        command = f"paramserver node replace 2 2={cluster.addresses[2]}"
        hint = f"admitted to the cluster; run: {command}"
        cluster.wait_for(lambda: hint in server.output() or "ready" in server.output(), "the repair hint", 30)
        assert "ready" not in server.output()
        assert "it was wiped or replaced" in server.output()
        assert "Traceback" not in server.output(), server.output()
        assert server.terminate() == 0
        responses = status.named(
            status.ask_all(list(cluster.addresses.values()), timeout_s=TIMEOUT_S), timeout_s=TIMEOUT_S
        )
        assert [response.node for response in responses] == [1, 2, 3], (
            "the running nodes must identify the stopped node"
        )
        # The rejection is persisted, so a restart does not let the node vote again.
        server.start()
        cluster.wait_for(lambda: command in server.output(), "the repair hint after a restart", 30)
        assert "ready" not in server.output()


def test_node_with_outdated_directory_copy_exits_with_repair_hint(tmp_path: Path) -> None:
    """Node 2's directory is replaced with a copy from before its last run, which may lack acknowledged entries. The
    server exits with 2 and suggests `node replace`.
    """
    with Cluster(3, folder=tmp_path, options=SMALL) as cluster:
        server, data = cluster.servers[2], cluster.data_folder(2)
        cluster.kill(2)
        shutil.copytree(data, tmp_path / "copy")
        cluster.start_server(2)
        caught_up(cluster)  # The other nodes have now seen this incarnation.
        cluster.kill(2)
        shutil.rmtree(data)
        shutil.copytree(tmp_path / "copy", data)
        server.start()
        assert server.wait(60) == 2
        assert f"paramserver node replace 2 2={cluster.addresses[2]}" in server.output()
        assert "is an older copy" in server.output()
        assert "Traceback" not in server.output()


def test_new_node_waits_for_all_members_and_stops_cleanly(tmp_path: Path) -> None:
    """Only one of three new servers starts. It logs which node it waits for, and exits with 0 on SIGTERM."""
    cluster = Cluster(3, folder=tmp_path, options=SMALL)
    try:
        server = cluster.servers[1]
        server.start()
        cluster.wait_for(lambda: "waiting for node 2" in server.output(), "a log line about the missing node")
        assert server.terminate() == 0
        assert "ready" not in server.output()
    finally:
        cluster.close()


def digests(cluster: Cluster) -> dict[tuple[int, int, int], set[tuple[int, str]]]:
    """Return the replicas' distinct (version, digest) pairs for each (group, model, block)."""
    by_block: dict[tuple[int, int, int], set[tuple[int, str]]] = {}
    for node in status.reached(cluster.statuses(blocks=True, timeout_s=TIMEOUT_S)):
        for group in node.groups:
            for block in group.blocks:
                key = (group.group, block.model, block.block)
                by_block.setdefault(key, set()).add((block.version, block.digest))
    return by_block


def settled(cluster: Cluster) -> dict[tuple[int, int, int], tuple[int, str]]:
    """Wait until all replicas agree, and return the (version, digest) of each block."""
    caught_up(cluster)  # Otherwise, replicas could agree while they are still replaying their logs.

    def agreed() -> dict[tuple[int, int, int], tuple[int, str]] | None:
        by_block = digests(cluster)
        if not by_block or any(len(pairs) != 1 for pairs in by_block.values()):
            return None
        return {key: next(iter(pairs)) for key, pairs in by_block.items()}

    return cluster.wait_for(agreed, "equal digests on all replicas")


def test_stopped_and_killed_servers_come_back_with_the_same_state(tmp_path: Path) -> None:
    """All servers restart after SIGTERM and again after SIGKILL. Every block keeps its version and digest."""
    with Cluster(3, folder=tmp_path, options=STABLE_OPTIONS) as cluster:
        caught_up(cluster)
        with Client(cluster, "anna") as anna, Client(cluster, "bert") as bert:
            anna.open_session()
            bert.open_session()
            opened = anna.initialise(anna.create(spec("kept")), numbers(0))
            ranks = Ranks(opened, [anna, bert])
            weights, _ = ranks.step(0, [numbers(1), numbers(2)])
            ranks.close()
        before = settled(cluster)
        assert len(before) == BLOCKS

        assert cluster.terminate_all() == {1: 0, 2: 0, 3: 0}
        cluster.start()
        assert settled(cluster) == before

        for node in cluster.addresses:
            cluster.kill(node)
        cluster.start()
        assert settled(cluster) == before
        with Client(cluster, "anna") as again, Client(cluster, "bert") as other:
            again.open_session()
            other.open_session()
            model = again.call("DescribeModel", pb.DescribeModelRequest(name="kept"))
            assert (model.model, model.open) == (opened.model, True)
            for node in cluster.addresses:
                np.testing.assert_array_equal(again.pull(model, node=node, version=1), weights)


def test_a_wiped_node_reports_that_healing_will_rebuild_it(tmp_path: Path) -> None:
    with Cluster(2, folder=tmp_path, options=SMALL) as cluster:
        server = cluster.servers[2]
        server.kill()
        shutil.rmtree(cluster.data_folder(2))
        server.start()
        cluster.wait_for(lambda: "waiting to be admitted" in server.output(), "the wiped node", 30)
        assert "healing rebuilds this node after 30 s" in server.output()
        assert "restore its old directory" not in server.output()
