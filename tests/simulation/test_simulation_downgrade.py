"""A server cannot return to an older release once the log may hold entries that it cannot apply."""

from contextlib import closing

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.server import features
from paramserver.server.membership.node_features import NodeFeatures
from tests.simulation.api.cluster import SimulatedCluster


def peers_after_restart(cluster, reported):
    """Restart the last server with these features, and return the number of servers that accept it."""
    *others, last = cluster.machines
    last.kill("the test")
    sleep(1)
    last.features = reported
    last.start()
    sleep(5)
    return sum(last.node in machine.server.transport.connected for machine in others)


def test_a_downgrade_is_rejected_before_the_metadata_group_has_recorded_the_upgrade(monkeypatch):
    """Leaders use a feature as soon as the last server's handshake reports it. AdamW stands for a new feature."""
    monkeypatch.setattr(features, "KNOWN_TO_ALL", features.KNOWN_TO_ALL - {"adamw"})
    with closing(SimulatedCluster(nodes=3, groups=1)) as cluster:
        last = cluster.machines[-1]
        newer = dict(last.features)
        older = last.features = {name: digest for name, digest in newer.items() if name != "adamw"}

        def create():
            cluster.connect().model("m", initial={"w": np.zeros(1)}, optimizer=paramserver.adamw(1.0))

        def work():
            with pytest.raises(errors.FailedPrecondition, match="needs adamw, which node 3 may lack"):
                create()
            assert peers_after_restart(cluster, older) == 2
            monkeypatch.setattr(NodeFeatures, "reported", lambda *_: frozenset())
            assert peers_after_restart(cluster, newer) == 2
            create()
            assert peers_after_restart(cluster, older) == 0

        cluster.run(cluster.start)
        cluster.run(work)


def test_runs_are_logged_once_all_servers_can_apply_them_and_then_prevent_a_downgrade():
    with closing(SimulatedCluster(nodes=3, groups=1)) as cluster:
        newer = dict(cluster.machines[-1].features)
        older = cluster.machines[-1].features = {name: one for name, one in newer.items() if name != features.RUNS}
        ones = {"w": np.ones(8192, np.float32)}

        def work():
            model = cluster.connect().model("m", initial=ones, optimizer=paramserver.sgd(1.0), rank=0, block_bytes=4096)
            for _ in range(3):
                model.push_pull(ones).result()
            assert peers_after_restart(cluster, older) == 2
            assert peers_after_restart(cluster, newer) == 2
            for _ in range(3):
                weights = model.push_pull(ones).result()
            assert set(weights["w"].tolist()) == {-5}
            assert peers_after_restart(cluster, older) == 0

        cluster.run(cluster.start)
        cluster.run(work)
