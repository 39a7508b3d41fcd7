"""Real servers stay one cluster through repairs (I8 one-founding), and their channels notice a silent peer."""

import asyncio
import shutil

import grpc
import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.net.channels import open_channel
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.methods import Method
from tests.process.small import SMALL
from tests.process.timeouts import CALM

WEIGHTS = {"w": np.zeros(4, np.float32)}
LONG_S = 100


def step(cluster, session_file):
    """Start a worker, train one step, and return the weight."""
    with paramserver.connect(cluster.endpoints, session_file=session_file) as client:
        model = client.model("kept", WEIGHTS, optimizer=paramserver.sgd(1.0), rank=0, initial=WEIGHTS)
        return float(model.push_pull({"w": np.ones(4, np.float32)}, timeout=LONG_S).result()["w"][0])


def restart_rebuilt(cluster, node):
    cluster.start_server(node)
    healthy = cluster.command("health", "--wait", "60", "--without", str(node % 3 + 1), timeout_s=LONG_S)
    assert healthy.returncode == 0, healthy.stdout + healthy.stderr


@pytest.mark.timeout(300)
def test_a_worker_restarts_after_every_server_was_rebuilt_and_a_late_volume_is_kept_aside(tmp_path):
    options = ServerOptions(flags=(*SMALL.flags, *CALM, "--heal-after", "2"))
    with Cluster(folder=tmp_path / "cluster", options=options) as cluster:
        identities = [cluster.data_folder(node) / "identity" for node in cluster.servers]
        cluster.wait_for(lambda: all('"founding"' in one.read_text() for one in identities), "each node to have the id")
        assert step(cluster, tmp_path / "session") == -1
        for node in cluster.servers:
            cluster.kill(node)
            cluster.data_folder(node).rename(tmp_path / f"volume-{node}")
            restart_rebuilt(cluster, node)
        assert step(cluster, tmp_path / "session") == -2

        cluster.kill(1)
        shutil.rmtree(cluster.data_folder(1))
        (tmp_path / "volume-1").rename(cluster.data_folder(1))
        restart_rebuilt(cluster, 1)
        output = cluster.servers[1].output()
        assert output.index("its files move to") < output.index("\nready")
        (kept,) = cluster.data_folder(1).glob("former-*")
        assert list((kept / "wal").iterdir())
        assert step(cluster, tmp_path / "session") == -3


@pytest.mark.timeout(300)
def test_calls_to_a_frozen_server_fail_before_their_deadline(tmp_path):
    """Its kernel still acknowledges every byte, so only the keepalives of gRPC can close the connection."""

    async def failures(cluster, address, blocking):
        between_nodes = UnaryClient()

        def call_twice():
            return asyncio.gather(
                between_nodes.call(address, Method.STATUS.path, pb.StatusRequest(), pb.NodeStatus, LONG_S),
                asyncio.to_thread(blocking, b"", timeout=LONG_S),
                return_exceptions=True,
            )

        assert not any(isinstance(result, Exception) for result in await call_twice())
        cluster.pause(1)
        errors = await call_twice()
        await between_nodes.close()
        return errors

    with Cluster(1, folder=tmp_path, options=SMALL) as cluster, open_channel(cluster.endpoints) as channel:
        of_node, of_command = asyncio.run(failures(cluster, cluster.endpoints, channel.unary_unary(Method.STATUS.path)))
        cluster.resume(1)
    assert of_node.code == "UNAVAILABLE"
    assert of_command.code() is grpc.StatusCode.UNAVAILABLE
