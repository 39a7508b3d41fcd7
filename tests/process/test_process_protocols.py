"""Paxos on real servers, and clusters that mix protocols (X5 one-protocol, X4 sound-log-is-usable)."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.admin.status import reached
from paramserver.consensus.storage.filesystem import OsFileSystem
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.lab.cluster import WAITING, Cluster, ServerOptions
from paramserver.processes.ports import ReservedPorts
from tests.compat.archives import unpack
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

COMPAT = Path(__file__).resolve().parents[1] / "compat"
ONES = {"w": np.ones(4, np.float32)}
RAFT = {"PARAMSERVER_PROTOCOL": "raft"}


def options_for(protocol: str, *flags: str) -> ServerOptions:
    """Select the protocol by environment variable, so that a test can start the same command with the other one."""
    return ServerOptions(flags=(*SMALL.flags, "--groups", "1", *flags), environment={"PARAMSERVER_PROTOCOL": protocol})


def open_model(client: paramserver.Client, name: str, weights: Mapping[str, np.ndarray] = ONES) -> paramserver.Model:
    return client.model(name, weights, optimizer=paramserver.sgd(1.0), initial=weights, rank=0, ranks=1)


def files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != "lock"}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(options=options_for("paxos")) as running:
        yield running


def test_paxos_fails_over_and_its_directory_requires_paxos(cluster: Cluster) -> None:
    """Training survives a leader kill. Raft rejects that node's directory and leaves it intact."""
    with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
        model = open_model(client, "failover")
        model.push_pull(ONES).result()
        leader = cluster.leader_of(1)
        cluster.kill(leader)
        assert model.push_pull(ONES).result()["w"].tolist() == [-1.0] * 4
    before = files(cluster.data_folder(leader))
    server = cluster.start_child("wrong", cluster.servers[leader].command, RAFT)
    assert server.wait(PATIENT_S) != 0
    assert "runs paxos, not raft; start this node with --protocol paxos" in server.last_words()
    assert files(cluster.data_folder(leader)) == before
    cluster.start_server(leader)
    assert "protocol paxos" in cluster.command("status").stdout.splitlines()
    assert {node["protocol"] for node in json.loads(cluster.command("status", "--json").stdout)["nodes"]} == {"paxos"}


def test_a_server_without_paxos_is_not_admitted(cluster: Cluster, tmp_path: Path) -> None:
    """`node add` fails for a server that runs Raft, and the error names both protocols."""
    command = list(cluster.servers[1].command)
    command[command.index("--node") + 1], command[command.index("--data-dir") + 1] = "4", str(tmp_path)
    with ReservedPorts(1) as ports:
        address = f"{ports.host}:{ports.numbers[0]}"
        server = cluster.start_child(tmp_path.name, [*command, "--join", address], RAFT)
        cluster.wait_for(lambda: WAITING in server.output(), "the new server to wait", PATIENT_S)
        result = cluster.command("node", "add", f"4={address}")
        server.kill()
    assert result.returncode != 0
    assert "runs raft, but this cluster runs paxos" in result.stderr


def test_a_mixed_first_start_fails_and_can_be_corrected() -> None:
    """Two new servers start with different protocols, and neither becomes ready. Restarting both with Paxos works."""
    mixed = Cluster(2, options=options_for("paxos"))
    try:
        mixed.servers[1].start()
        servers = (mixed.servers[1], mixed.start_child("other", mixed.servers[2].command, RAFT))
        ended = mixed.wait_for(
            lambda: next((server for server in servers if not server.running), None), "an exit", PATIENT_S
        )
        assert ended.code != 0
        assert "this node: protocol: " in ended.last_words()
        for server in servers:
            server.kill()
            assert "ready node=" not in server.output()
        mixed.start()
        assert {node.protocol for node in reached(mixed.statuses())} == {"paxos"}
    finally:
        mixed.close()


def test_a_stored_paxos_directory_opens(tmp_path: Path) -> None:
    """A server starts on the Paxos data directory stored in tests/compat and serves the weights that it contains."""
    unpack(COMPAT / "folder-paxos.tar.xz", tmp_path)
    with (
        Cluster(1, folder=tmp_path, options=options_for("paxos")) as cluster,
        paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client,
    ):
        assert client.model("kept").pull(consistency=paramserver.LINEARIZABLE)["w"].tolist() == [-1, 0, 1, 2]


@pytest.mark.parametrize("name", ["raft", "paxos"])
def test_a_group_resumes_from_the_log_of_a_diverged_replica(name: str) -> None:
    """Node 1 is down, node 3 lags, and node 2 is distrusted. The group resumes without loss and rebuilds node 2."""

    def settled() -> bool:
        states = [node.group(1) for node in reached(cluster.statuses())]
        return all(state.snapshot_index for state in states) and len({state.applied_index for state in states}) == 1

    large = {"w": np.ones(20_000, np.float32)}
    with (
        Cluster(
            options=options_for(name, "--snapshot-log-bytes-min", "1", "--snapshot-log-bytes-max", "100000")
        ) as cluster,
        paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client,
    ):
        model = open_model(client, "small")
        open_model(client, "large", large).push_pull(large).result()
        cluster.wait_for(settled, "snapshots and equal replicas", PATIENT_S)
        cluster.kill(3)
        model.push_pull(ONES).result()
        for node in (1, 2):
            cluster.kill(node)
        SnapshotFiles(OsFileSystem(), str(cluster.data_folder(2) / "snapshots")).distrust(1, "wrong digest")
        for node in (2, 3):
            cluster.start_server(node, wait=False)
        assert model.push_pull(ONES).result()["w"].tolist() == [-1.0] * 4
        cluster.wait_for(lambda: "is rebuilt, and" in cluster.servers[2].log.read_text(), "the rebuild", PATIENT_S)
