"""A real server with the default durability syncs its log for every update (W8 durability)."""

import numpy as np

import paramserver
from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

STEPS = 50
ZEROS = {"w": np.zeros(1, np.float32)}


def test_each_acknowledged_step_has_its_own_sync():
    """Each step begins after the previous one was acknowledged, so no two steps can share a sync."""
    with Cluster(1, options=SMALL) as cluster, paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:

        def syncs():
            return cluster.status(1, timeout_s=PATIENT_S).counters["wal_syncs"]

        model = client.model("synced", optimizer=paramserver.sgd(1.0), initial=ZEROS, rank=0)
        before = syncs()
        for _ in range(STEPS):
            model.push_pull(ZEROS).result()
        assert syncs() - before >= STEPS
