"""Tests cluster identity checks: reassigned addresses, recreated clusters and server lists that mix two clusters."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from paramserver import errors
from paramserver.common.errors import Reason, Refusal
from paramserver.net.identity import ClusterIdentity, check, named_in
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame
from paramserver.worker.api.client.client import Client, connect
from paramserver.worker.cluster import network
from paramserver.worker.transport.network import Method, PushMethod
from tests.unit.worker.fake import CLUSTER, FakeCluster, FakeNetwork, FakePushCall
from tests.unit.worker.helpers import applied_once, gradients, model_of, until

OTHER = bytes(reversed(range(16)))


def directory_id(number: int) -> bytes:
    return bytes([number]) * 16


class SharedNetwork(FakeNetwork):
    """A network in which other servers have taken over the addresses in `taken`.

    Those servers check the caller's cluster identity. Except for discovery, a call without an identity fails the test,
    because a real server would accept it.
    """

    def __init__(self, cluster: FakeCluster, taken: dict[str, pb.ClusterDescription], asked: Counter[str]) -> None:
        super().__init__(cluster)
        self.taken = taken
        self.asked = asked
        """The number of identity checks at each address in `taken`."""

    def _judge(self, address: str) -> None:
        description = self.taken.get(address)
        if description is not None:
            self.asked[address] += 1
            directory_ids = frozenset(node.node_uuid for node in description.nodes if node.node_uuid)
            named = named_in(self.metadata())
            assert named is not None, f"{address} received a request without a cluster ID"
            check(named, ClusterIdentity(description.cluster, directory_ids), address)

    async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        if address in self.taken and method is Method.DESCRIBE_CLUSTER and not self.metadata():
            return self.taken[address]
        self._judge(address)
        return await super().call(address, method, request, timeout_s)

    def push(self, address: str, method: PushMethod) -> FakePushCall:
        stream = super().push(address, method)
        try:
            self._judge(address)
        except Refusal as rejection:
            stream._stream.end(rejection)
        return stream

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame]:
        self._judge(address)
        async for frame in super().pull(address, request, timeout_s):
            yield frame

    async def announcements(self, address: str, request: Any) -> AsyncGenerator[Any]:
        self._judge(address)
        async for announcement in super().announcements(address, request):
            yield announcement


def described(cluster: bytes, *addresses: str, folders: int = 0) -> pb.ClusterDescription:
    """Describe a cluster. Node n gets directory ID `folders + n`, or none if `folders` is 0."""
    return pb.ClusterDescription(
        cluster=cluster,
        node=1,
        token_digest="digest",
        nodes=[
            pb.NodeDescription(node=node, address=address, node_uuid=directory_id(folders + node) if folders else b"")
            for node, address in enumerate(addresses, start=1)
        ],
    )


def client_of(
    cluster: FakeCluster, taken: dict[str, Any], servers: list[str] | None = None, asked: Counter[str] | None = None
) -> Client:
    network: Any = partial(SharedNetwork, cluster, taken, Counter() if asked is None else asked)
    return connect(servers or list(cluster.addresses.values()), network=network, timeout=30)


@pytest.mark.usefixtures("client_time")
def test_training_continues_when_another_cluster_takes_an_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another cluster takes node 1's address. The client treats the node as unreachable, and uses it again when it
    returns.
    """
    monkeypatch.setattr(network, "LOOK_AGAIN_MS", 300)
    monkeypatch.setattr(network, "FOREIGN_S", 0.6)
    cluster, taken, asked = FakeCluster(), {}, Counter[str]()
    with client_of(cluster, taken, asked=asked) as client:
        model = model_of(client)
        model.push_pull(gradients(0)).result()
        lost = cluster.addresses[1]
        taken[lost] = described(OTHER, lost)
        cluster.kill(1)
        for group in (0, 1):
            cluster.elect(group, 2)
        model.push_pull(gradients(1)).result()
        assert model.pull().version == 2
        assert list(client.unreachable()) == [1]
        until(lambda: asked[lost])
        assert "belongs to cluster 0f0e0d0c0b0a, and the call is for" in client.unreachable()[1]

        # The client probes the address occasionally, and uses it again once our node is back.
        seen = asked[lost]
        until(lambda: asked[lost] > seen)
        assert asked[lost] - seen < 5
        del taken[lost]
        cluster.restart(1)
        until(lambda: not client.unreachable())
        cluster.elect(1, 1)
        model.push_pull(gradients(2)).result()
        assert applied_once(cluster, 3)


def test_calls_fail_when_all_servers_belong_to_another_cluster() -> None:
    """Another cluster takes every address. Both `describe` and `push_pull` raise FailedPrecondition."""
    cluster, taken = FakeCluster(), {}
    with client_of(cluster, taken) as client:
        model = model_of(client)
        for address in cluster.addresses.values():
            taken[address] = described(OTHER, *cluster.addresses.values())
        with pytest.raises(errors.FailedPrecondition, match="belongs to cluster 0f0e0d0c0b0a") as raised:
            client.describe("demo")
        assert "another cluster was started at this address" in raised.value.hint
        for node in cluster.addresses:
            cluster.kill(node)  # Close the open streams, so that the client reaches the new servers.
        with pytest.raises(errors.FailedPrecondition, match="belongs to cluster"):
            model.push_pull(gradients(0)).result()


def test_recreated_cluster_is_rejected() -> None:
    """The cluster ID is unchanged, but all data directories are new. Calls fail with a hint to reconnect."""
    cluster, taken = FakeCluster(), {}
    addresses = list(cluster.addresses.values())
    before = described(CLUSTER, *addresses, folders=10)
    taken[addresses[0]] = before
    with client_of(cluster, taken, servers=addresses[:1]) as client:
        for address in addresses:
            taken[address] = described(CLUSTER, *addresses, folders=20)
        with pytest.raises(errors.FailedPrecondition, match=f"cluster {CLUSTER.hex()[:12]} was recreated") as raised:
            client.describe("demo")
        assert "reconnect" in raised.value.hint


def test_cluster_identity_matches_if_one_data_directory_remains() -> None:
    """One shared directory ID is enough, and missing IDs are accepted. Disjoint IDs mean that the cluster was
    recreated.
    """
    original = ClusterIdentity(CLUSTER, frozenset(map(directory_id, (1, 2, 3))))
    for directories in ((1, 8, 9), ()):
        check(original, ClusterIdentity(CLUSTER, frozenset(map(directory_id, directories))), "here")
    check(None, original, "here")
    with pytest.raises(Refusal, match="recreated"):
        check(original, ClusterIdentity(CLUSTER, frozenset(map(directory_id, (7, 8, 9)))), "here")


@pytest.mark.parametrize("own_first", [True, False])
def test_server_list_that_mixes_two_clusters_is_rejected(own_first: bool) -> None:
    """In either order, `connect` raises an error that gives each responding address's cluster."""
    cluster = FakeCluster()
    own, foreign = cluster.addresses[1], "elsewhere:7000"
    cluster.kill(2)  # Unreachable servers are ignored.
    servers = [own, cluster.addresses[2], foreign]
    taken = {foreign: described(OTHER, foreign)}
    with pytest.raises(errors.InvalidArgument) as raised:
        client_of(cluster, taken, servers=servers if own_first else servers[::-1])
    assert f"{own} to 000102030405" in str(raised.value)
    assert f"{foreign} to 0f0e0d0c0b0a" in str(raised.value)


@pytest.mark.parametrize("lists_own_server", [True, False])
def test_a_session_file_leads_past_a_stale_address_to_its_cluster(lists_own_server: bool, tmp_path: Path) -> None:
    """A worker restarts with a list in which a recreated cluster responds. The file has its own cluster's addresses."""
    cluster, stale = FakeCluster(), "elsewhere:7000"
    own = list(cluster.addresses.values())
    descriptions = dict.fromkeys(own, described(CLUSTER, *own, folders=10))
    descriptions[stale] = described(CLUSTER, stale, folders=20)
    network: Any = partial(SharedNetwork, cluster, descriptions, Counter())
    with connect(own, network=network, session_file=tmp_path / "session") as client:
        model_of(client).push_pull(gradients(0)).result()
    servers = [stale, own[0]] if lists_own_server else [stale]
    with connect(servers, network=network, session_file=tmp_path / "session") as client:
        assert client.nodes == cluster.addresses
        assert model_of(client).step == 1


@pytest.mark.parametrize("own_first", [True, False])
def test_connect_tolerates_a_member_address_taken_by_another_cluster(own_first: bool) -> None:
    """All listed addresses are members of one cluster, but another cluster responds at node 1's. The client picks
    the right cluster.
    """
    cluster = FakeCluster()
    lost = cluster.addresses[1]
    cluster.kill(1)
    for group in (0, 1):
        cluster.elect(group, 2)
    servers = list(cluster.addresses.values())
    with client_of(cluster, {lost: described(OTHER, lost)}, servers=servers if own_first else servers[::-1]) as client:
        assert client.cluster == CLUSTER.hex()
        assert model_of(client).push_pull(gradients(0)).result().version == 1


@pytest.mark.usefixtures("client_time")
@pytest.mark.parametrize("silent", [(3,), (2, 3)])
def test_silent_servers_of_the_same_cluster_do_not_stop_a_connection(silent: tuple[int, ...]) -> None:
    """`connect` does not wait for a minority. It waits briefly for a majority, which could be another cluster."""
    expired = []

    class Slow(FakeNetwork):
        async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
            if address in map(cluster.addresses.get, silent):
                await asyncio.sleep(timeout_s)
                expired.append(address)
                raise Refusal(Reason.NOT_READY, "no response")
            return await super().call(address, method, request, timeout_s)

    cluster = FakeCluster()
    network: Any = partial(Slow, cluster)
    with connect(list(cluster.addresses.values()), network=network, timeout=0.9) as client:
        assert client.cluster == CLUSTER.hex()
        assert bool(expired) == (len(silent) == 2)


def test_servers_that_report_no_directory_ids_still_work() -> None:
    """The servers report no data directory IDs. The client sends only the cluster ID, and training works."""
    cluster, sent = FakeCluster(), set()

    class Recording(FakeNetwork):
        async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
            sent.add(named_in(self.metadata()))
            return await super().call(address, method, request, timeout_s)

    network: Any = partial(Recording, cluster)
    with connect(list(cluster.addresses.values()), network=network, timeout=30) as client:
        assert model_of(client).push_pull(gradients(0)).result().version == 1
    assert sent == {None, ClusterIdentity(CLUSTER)}
