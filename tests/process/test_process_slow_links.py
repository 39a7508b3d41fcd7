"""High latency between a client and the servers, and among the servers."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import grpc.aio
import numpy as np

import paramserver
from paramserver.admin.status import UnreachableNode, leaders
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.lab.lines import SocketFolder
from paramserver.lab.links.control import Links
from paramserver.worker.transport.channels import GrpcNetwork
from tests.process.small import SMALL

ZEROS = {"w": np.zeros(50_000, np.float32)}
FAR = 100
"""The client's endpoint number in `Links`."""


class ProxiedNetwork(GrpcNetwork):
    """A network that routes the client's connections through the delaying proxies."""

    def __init__(self, routes: Mapping[str, str]) -> None:
        super().__init__()
        self._proxy_addresses = routes

    def _channel(self, address: str) -> grpc.aio.Channel:
        return super()._channel(self._proxy_addresses[address])


def test_high_latency_client_trains_pulls_and_saves(tmp_path: Path) -> None:
    """The client's link has a 600 ms delay. Three steps, a pull and a save all succeed."""
    with Cluster(1, folder=tmp_path, options=SMALL) as cluster:
        cluster.start()
        links = Links(
            {FAR: "127.0.0.1:1", **cluster.addresses}, sockets=SocketFolder(tmp_path), start=cluster.start_child
        )
        links.start()
        links.of(FAR).delay(600)
        try:
            routes = links.dial(FAR)
            with paramserver.connect(cluster.endpoints, timeout=60, network=lambda: ProxiedNetwork(routes)) as client:
                model = client.model("far", ZEROS, optimizer=paramserver.sgd(0.1), rank=0, initial=ZEROS)
                for _ in range(3):
                    model.push_pull(ZEROS).result()
                assert model.pull().version == 3
                assert client.save("far", tmp_path / "far.npz").step == 3
        finally:
            links.close()


def test_high_latency_servers_fail_over_within_two_terms(tmp_path: Path) -> None:
    """Links have a 200 ms delay, and timeouts follow docs/operate/start.md. A leader kill costs at most two terms."""
    timeout_flags = ("--heartbeat-ms", "200", "--election-timeout-ms", "2000")
    options = ServerOptions(flags=(*SMALL.flags, *timeout_flags, "--prefer-after-ms", "0"))
    with Cluster(folder=tmp_path, options=options, links=True) as cluster:
        cluster.links.start()
        cluster.links.all().delay(200)
        cluster.start()
        cluster.wait_for(lambda: len(leaders(cluster.statuses())) == 4, "leaders", 60, poll_s=0.25)
        with paramserver.connect(cluster.endpoints, timeout=60) as client:
            model = client.model("wide", ZEROS, optimizer=paramserver.sgd(0.1), rank=0, initial=ZEROS)
            model.push_pull(ZEROS).result()
            leader = cluster.leader_of(1)  # Look it up now, so that earlier elections do not count.
            before = _term(cluster, leader)
            cluster.kill(leader)
            model.push_pull(ZEROS).result()
        assert _term(cluster, cluster.leader_of(1)) <= before + 2


def _term(cluster: Cluster, node: int) -> int:
    response = cluster.status(node, timeout_s=60)
    assert not isinstance(response, UnreachableNode)
    group = response.group(1)
    assert group is not None
    return group.term
