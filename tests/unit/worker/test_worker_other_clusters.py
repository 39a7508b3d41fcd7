"""Addresses that were given to another cluster, clusters that were begun anew, and lists that name two."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator
from functools import partial
from typing import Any

import pytest

from paramserver.common.errors import Refusal
from paramserver.net.identity import ClusterIdentity, check, named_in
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame
from paramserver.worker import errors
from paramserver.worker.api.client import Client, connect
from paramserver.worker.cluster import network
from paramserver.worker.transport.network import Method, PushMethod
from tests.unit.worker.fake import CLUSTER, FakeCluster, FakeNetwork, FakePushStream
from tests.unit.worker.helpers import applied_once, gradients, model_of, until

OTHER = bytes(reversed(range(16)))


def folder(number: int) -> bytes:
    return bytes([number]) * 16


class Street(FakeNetwork):
    """Servers of `cluster`, but for the addresses in `taken`, where others answer now. These judge calls as servers do,
    and would take what names no cluster."""

    def __init__(self, cluster: FakeCluster, taken: dict[str, pb.ClusterDescription], asked: Counter[str]) -> None:
        super().__init__(cluster)
        self.taken = taken
        self.asked = asked
        """Of those in `taken`: calls that named a cluster, by address."""

    def _judge(self, address: str) -> None:
        found = self.taken.get(address)
        if found is not None:
            self.asked[address] += 1
            folders = frozenset(node.node_uuid for node in found.nodes if node.node_uuid)
            named = named_in(self.metadata())
            assert named is not None, f"{address} was asked without the name of a cluster"
            check(named, ClusterIdentity(found.cluster, folders), address)

    async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        if address in self.taken and method is Method.DESCRIBE_CLUSTER and not self.metadata():
            return self.taken[address]
        self._judge(address)
        return await super().call(address, method, request, timeout_s)

    def push(self, address: str, method: PushMethod) -> FakePushStream:
        stream = super().push(address, method)
        try:
            self._judge(address)
        except Refusal as refusal:
            stream._stream.end(refusal)
        return stream

    async def pull(self, address: str, request: Any, timeout_s: float) -> AsyncGenerator[BlockFrame, None]:
        self._judge(address)
        async for frame in super().pull(address, request, timeout_s):
            yield frame

    async def announcements(self, address: str, request: Any) -> AsyncGenerator[Any, None]:
        self._judge(address)
        async for news in super().announcements(address, request):
            yield news


def described(cluster: bytes, *addresses: str, folders: int = 0) -> pb.ClusterDescription:
    """`folders`: the number in the first node's folder's id; 0: none is told, as by the release before."""
    return pb.ClusterDescription(
        cluster=cluster,
        node=1,
        nodes=[
            pb.NodeDescription(node=node, address=address, node_uuid=folder(folders + node) if folders else b"")
            for node, address in enumerate(addresses, start=1)
        ],
    )


def client_of(
    cluster: FakeCluster, taken: dict[str, Any], servers: list[str] | None = None, asked: Counter[str] | None = None
) -> Client:
    network: Any = partial(Street, cluster, taken, Counter() if asked is None else asked)
    return connect(servers or list(cluster.addresses.values()), network=network, timeout=30)


@pytest.mark.usefixtures("client_time")
def test_training_goes_on_when_an_address_was_given_to_another_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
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

        # It is left alone, looked at again, and taken back when it is ours.
        seen = asked[lost]
        until(lambda: asked[lost] > seen)
        assert asked[lost] - seen < 5
        del taken[lost]
        cluster.restart(1)
        until(lambda: not client.unreachable())
        cluster.elect(1, 1)
        model.push_pull(gradients(2)).result()
        assert applied_once(cluster, 3)


def test_a_call_ends_when_all_servers_belong_to_another_cluster() -> None:
    cluster, taken = FakeCluster(), {}
    with client_of(cluster, taken) as client:
        model = model_of(client)
        for address in cluster.addresses.values():
            taken[address] = described(OTHER, *cluster.addresses.values())
        with pytest.raises(errors.FailedPrecondition, match="belongs to cluster 0f0e0d0c0b0a") as raised:
            client.describe("demo")
        assert "another cluster was started at this address" in raised.value.hint
        for node in cluster.addresses:
            cluster.kill(node)  # streams that stood end, and what answers now is asked
        with pytest.raises(errors.FailedPrecondition, match="belongs to cluster"):
            model.push_pull(gradients(0)).result()


def test_a_cluster_begun_anew_is_another_one() -> None:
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


def test_a_cluster_that_kept_one_of_its_folders_is_the_same() -> None:
    whole = ClusterIdentity(CLUSTER, frozenset(map(folder, (1, 2, 3))))
    for folders in ((1, 8, 9), ()):
        check(whole, ClusterIdentity(CLUSTER, frozenset(map(folder, folders))), "here")
    check(None, whole, "here")
    with pytest.raises(Refusal, match="recreated"):
        check(whole, ClusterIdentity(CLUSTER, frozenset(map(folder, (7, 8, 9)))), "here")


@pytest.mark.parametrize("own_first", [True, False])
def test_a_list_of_two_clusters_is_refused_and_says_which_is_which(own_first: bool) -> None:
    cluster = FakeCluster()
    own, foreign = cluster.addresses[1], "elsewhere:7000"
    cluster.kill(2)  # who does not answer does not count
    servers = [own, cluster.addresses[2], foreign]
    taken = {foreign: described(OTHER, foreign)}
    with pytest.raises(errors.InvalidArgument) as raised:
        client_of(cluster, taken, servers=servers if own_first else servers[::-1])
    assert f"{own} to 000102030405" in str(raised.value)
    assert f"{foreign} to 0f0e0d0c0b0a" in str(raised.value)


@pytest.mark.parametrize("own_first", [True, False])
def test_a_node_whose_address_was_given_away_does_not_make_a_list_of_two_clusters(own_first: bool) -> None:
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
def test_a_slow_server_of_the_same_cluster_is_not_waited_for() -> None:
    class Slow(FakeNetwork):
        async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
            if address != cluster.addresses[1]:
                await asyncio.sleep(60)
            return await super().call(address, method, request, timeout_s)

    cluster = FakeCluster()
    network: Any = partial(Slow, cluster)
    with connect(list(cluster.addresses.values()), network=network, timeout=0.9) as client:
        assert client.cluster == CLUSTER.hex()


def test_servers_of_the_release_before_serve_as_they_did() -> None:
    """They tell of no data folders, and compare nothing."""
    cluster, sent = FakeCluster(), set()

    class Before(FakeNetwork):
        async def call(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
            sent.add(named_in(self.metadata()))
            return await super().call(address, method, request, timeout_s)

    network: Any = partial(Before, cluster)
    with connect(list(cluster.addresses.values()), network=network, timeout=30) as client:
        assert model_of(client).push_pull(gradients(0)).result().version == 1
    assert sent == {None, ClusterIdentity(CLUSTER)}
