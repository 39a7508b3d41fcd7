"""Long round trips: to the servers, and between them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import grpc.aio
import numpy as np
import pytest

import paramserver
from paramserver.admin.status import UnreachableNode, leaders
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.lab.lines import SocketFolder
from paramserver.lab.links.control import Links
from paramserver.worker.transport.channels import GrpcNetwork
from tests.process.small import SMALL

ZEROS = {"w": np.zeros(50_000, np.float32)}
FAR = 100
"""The client's number among the links."""


class Detour(GrpcNetwork):
    """Reaches servers over the links."""

    def __init__(self, way: Mapping[str, str]) -> None:
        super().__init__()
        self._way = way

    def _channel(self, address: str) -> grpc.aio.Channel:
        return super()._channel(self._way[address])


@pytest.mark.slow
def test_a_client_far_away_trains_pulls_and_saves(tmp_path: Path) -> None:
    with Cluster(1, folder=tmp_path, options=SMALL) as cluster:
        cluster.start()
        links = Links(
            {FAR: "127.0.0.1:1", **cluster.addresses}, sockets=SocketFolder(tmp_path), start=cluster.start_child
        )
        links.start()
        links.of(FAR).delay(600)
        try:
            way = links.dial(FAR)
            with paramserver.connect(cluster.endpoints, timeout=60, network=lambda: Detour(way)) as client:
                model = client.model("far", ZEROS, optimizer=paramserver.sgd(0.1), rank=0, initial=ZEROS)
                for _ in range(3):
                    model.push_pull(ZEROS).result()
                assert model.pull().version == 3
                assert client.save("far", tmp_path / "far.npz").step == 3
        finally:
            links.close()


@pytest.mark.slow
def test_servers_far_from_each_other_elect_at_once(tmp_path: Path) -> None:
    """With times that fit the round trip (docs/operate/start.md) the two that are left do not split the votes."""
    times = ("--heartbeat-ms", "200", "--election-timeout-ms", "2000")
    options = ServerOptions(flags=(*SMALL.flags, *times, "--prefer-after-ms", "0"))
    with Cluster(folder=tmp_path, options=options, links=True) as cluster:
        cluster.links.start()
        cluster.links.all().delay(200)
        cluster.start()
        cluster.wait_for(lambda: len(leaders(cluster.statuses())) == 4, "leaders", 60, poll_s=0.25)
        with paramserver.connect(cluster.endpoints, timeout=60) as client:
            model = client.model("wide", ZEROS, optimizer=paramserver.sgd(0.1), rank=0, initial=ZEROS)
            model.push_pull(ZEROS).result()
            leader = cluster.leader_of(1)  # only now: elections before the kill do not count
            before = _term(cluster, leader)
            cluster.kill(leader)
            model.push_pull(ZEROS).result()
        assert _term(cluster, cluster.leader_of(1)) <= before + 2


def _term(cluster: Cluster, node: int) -> int:
    answer = cluster.status(node, timeout_s=60)
    assert not isinstance(answer, UnreachableNode)
    group = answer.group(1)
    assert group is not None
    return group.term
