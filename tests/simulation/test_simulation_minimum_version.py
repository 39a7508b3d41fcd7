"""The handshake rejects a server that is more than one release old, but old records of features hold nothing back."""

import re
from contextlib import closing

import numpy as np
import pytest

import paramserver
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.server.features import COMMAND_FEATURES
from paramserver.server.membership.node_features import NodeFeatures
from paramserver.wire import previous_release
from tests.simulation.api.cluster import SimulatedCluster

ADDED_IN_0_12_0 = ("fenced edits", "overflowed checkpoints", "bundled pushes")
UPGRADE_STEP = "node 3 runs a release before 0.12.0, .*; upgrade all servers to 0.12.0 first, or stop all servers"


@pytest.fixture
def cluster():
    with closing(SimulatedCluster(nodes=3, groups=1)) as running:
        running.run(running.start)
        yield running


def restart(machine, features):
    machine.kill("the test")
    sleep(1)
    machine.features = features
    machine.start()
    sleep(5)


def without(features, names):
    return {name: digest for name, digest in features.items() if name not in names}


def test_a_server_of_0_11_0_is_told_to_upgrade_to_0_12_0(cluster, caplog):
    *others, last = cluster.machines
    previous = without(last.features, COMMAND_FEATURES)

    def work():
        restart(last, previous)
        assert all(last.node in machine.server.transport.connected for machine in others)
        restart(last, without(previous, ADDED_IN_0_12_0))
        assert not any(last.node in machine.server.transport.connected for machine in others)

    cluster.run(work)
    assert any(re.search(f"rejects this node: version: {UPGRADE_STEP}", message) for message in caplog.messages)


def test_the_next_release_need_not_report_the_features_of_0_12_0(cluster):
    *others, last = cluster.machines
    cluster.run(lambda: restart(last, without(last.features, previous_release.FEATURES)))
    assert all(last.node in machine.server.transport.connected for machine in others)


@pytest.mark.parametrize("record", [None, frozenset({"sgd", "fp16"})], ids=["no handshake", "old record"])
def test_a_server_that_stays_down_after_an_upgrade_from_an_old_release_holds_nothing_back(cluster, monkeypatch, record):
    """All servers were stopped and upgraded together, and node 3 has not started yet."""
    *others, last = cluster.machines
    of_peers = NodeFeatures._of_peers
    monkeypatch.setattr(NodeFeatures, "_of_peers", lambda self: of_peers(self) | {last.node: record})

    def work():
        last.kill("the test")
        for machine in others:
            restart(machine, machine.features)
        client, tables = cluster.connect(), {"ids": paramserver.table(1, paramserver.sgd(1.0), max_rows=10)}
        options = {"optimizer": paramserver.adamw(1.0), "mode": paramserver.asp(), "tables": tables}
        model = client.model("m", initial={"w": np.zeros(1)}, rank=0, **options)
        model.push({"w": np.ones(1)}, rows={"ids": ([5], np.ones((1, 1)))}).result()
        assert model.tables["ids"].contains([5, 6]).tolist() == [True, False]
        with client.lock("new"):
            assert not any(machine.server.parts.catalogue_leader.opening._starts_closed() for machine in others)

    cluster.run(work)
