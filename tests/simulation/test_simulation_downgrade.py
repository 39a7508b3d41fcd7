"""A server cannot return to an older release once the log may hold entries that it cannot apply."""

from contextlib import closing

import numpy as np
import pytest

import paramserver
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.server.features import BATCHES, BUNDLES
from paramserver.server.membership.node_features import NodeFeatures
from tests.simulation.api.cluster import SimulatedCluster


@pytest.mark.parametrize("feature", [BATCHES, BUNDLES])
def test_a_downgrade_is_rejected_before_the_metadata_group_has_recorded_the_upgrade(monkeypatch, feature):
    """Leaders use a feature as soon as the last server's handshake reports it."""
    with closing(SimulatedCluster(nodes=3, groups=1)) as cluster:
        *others, last = cluster.machines
        newer = dict(last.features)
        older = last.features = {name: digest for name, digest in newer.items() if name != feature}

        def peers_after_restart(features):
            last.kill("the test")
            sleep(1)
            last.features = features
            last.start()
            sleep(5)
            return sum(last.node in machine.server.transport.connected for machine in others)

        def work():
            options = {"optimizer": paramserver.sgd(1.0), "mode": paramserver.asp()}
            cluster.connect().model("m", initial={"w": np.zeros(1)}, **options)
            assert peers_after_restart(older) == 2
            monkeypatch.setattr(NodeFeatures, "reported", lambda *_: frozenset())
            assert peers_after_restart(newer) == 2
            assert peers_after_restart(older) == 0

        cluster.run(cluster.start)
        cluster.run(work)
