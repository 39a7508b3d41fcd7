"""Servers with intact data directories move to new addresses by restarting with a new `--members` list."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.admin.status import ask_all, leaders
from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts
from tests.compat.archives import unpack
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

ROOT = Path(__file__).parents[2]
ZEROS = {"w": np.zeros(1000, np.float32)}


class Moving:
    """A copy of a stopped cluster, whose servers are started one by one, each with a member list of its own."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster = cluster
        self.at = dict(cluster.addresses)
        self.running: dict[int, Child] = {}
        self._starts = 0
        self._directory = directory
        for node in self.at:
            shutil.copytree(cluster.data_folder(node), directory / str(node))

    def start(self, nodes: Mapping[int, Mapping[int, str]]) -> None:
        """Start or restart each given node with its own member list."""
        for node, members in nodes.items():
            if node in self.running:
                self.running[node].terminate()
            self._starts += 1
            listed = ",".join(f"{member}={address}" for member, address in members.items())
            command = [sys.executable, "-m", "paramserver", "server", "--node", str(node), "--members", listed]
            command += ["--data-dir", str(self._directory / str(node)), *SMALL.flags]
            self.running[node] = self.cluster.start_child(f"start {self._starts}", command)
            self.at[node] = members[node]

    def client(self) -> paramserver.Client:
        return paramserver.connect(list(self.at.values()), timeout=PATIENT_S)

    def check(self) -> None:
        """Check that the cluster has recorded the current addresses and serves the model."""

        def on_record() -> bool:
            assert [server.last_words() for server in self.running.values() if not server.running] == []
            responses = ask_all(list(self.at.values()))
            return set(range(4)) <= leaders(responses).keys() and self.recorded() == self.at

        self.cluster.wait_for(on_record, f"{self.at} on record", 60, 0.2)
        with self.client() as client:
            assert client.model("kept").pull(consistency=paramserver.LINEARIZABLE).version == 1

    def recorded(self) -> dict[int, str]:
        try:
            with self.client() as client:
                return client.nodes
        except paramserver.errors.ParameterServerError:
            return {}


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A stopped cluster that stores one model. Its ports stay reserved."""
    with Cluster(folder=tmp_path_factory.mktemp("stopped"), options=SMALL) as cluster:
        cluster.await_leaders(range(4))
        with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
            client.model("kept", ZEROS, optimizer=paramserver.sgd(1.0), rank=0, initial=ZEROS).push_pull(ZEROS).result()
        cluster.terminate_all()
        yield cluster


@pytest.fixture
def moving(stopped: Cluster, tmp_path: Path) -> Iterator[Moving]:
    copy = Moving(stopped, tmp_path)
    yield copy
    for server in copy.running.values():
        server.kill()


@pytest.fixture
def places() -> Iterator[list[str]]:
    """Three free addresses."""
    ports = ReservedPorts(3)
    yield [f"{ports.host}:{port}" for port in ports.numbers]
    ports.close()


def test_cluster_works_after_all_nodes_move_and_two_swap_addresses(moving: Moving, places: list[str]) -> None:
    """All three nodes start at new addresses, and then nodes 1 and 2 restart with each other's address. The cluster
    works after each change.
    """
    there = dict(enumerate(places, start=1))
    moving.start(dict.fromkeys(there, there))
    moving.check()
    swapped = {1: there[2], 2: there[1], 3: there[3]}
    for node in (1, 2):
        moving.running[node].terminate()
    moving.start({1: swapped, 2: swapped})
    moving.check()


def test_nodes_move_one_at_a_time_while_others_keep_old_list(moving: Moving, places: list[str]) -> None:
    """Node 3 moves, then node 2, and node 1 restarts with the original list. The cluster works after each change."""
    old = dict(moving.at)
    first = {**old, 3: places[2]}
    moving.start({1: old, 2: old, 3: first})
    moving.check()
    moving.start({2: {**first, 2: places[1]}})
    moving.check()
    moving.start({1: old})  # The recorded addresses override this outdated list.
    moving.check()


def test_directory_of_version_0_1_starts_at_new_address(tmp_path: Path, places: list[str]) -> None:
    """A server opens the stored directory at a new address and serves its weights."""
    unpack(ROOT / "tests/compat/folder-0.1.tar.xz", tmp_path)
    command = [sys.executable, "-m", "paramserver", "server", "--node", "1", "--members", f"1={places[0]}"]
    server = Child("moved", [*command, "--data-dir", str(tmp_path / "1"), *SMALL.flags], tmp_path / "log")
    server.start()
    try:
        with paramserver.connect(places[0], timeout=PATIENT_S) as client:
            weights = client.model("kept").pull(consistency=paramserver.LINEARIZABLE)
            np.testing.assert_array_equal(weights["w"], [-1, 0, 1, 2])
    finally:
        server.kill()


def test_wrong_peer_address_in_member_list_is_harmless(moving: Moving, places: list[str]) -> None:
    """Node 1 starts with a wrong address for node 2. The recorded addresses stay correct, and the model is served."""
    old = dict(moving.at)
    moving.start({1: {**old, 2: places[0]}, 2: old, 3: old})
    moving.check()
