"""The handshake rejects a server that is more than one release old, but old records of features hold nothing back."""

import re
from contextlib import closing

import pytest

from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.server.features import COMMAND_FEATURES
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
