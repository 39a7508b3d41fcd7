"""Default reads by a handle without a rank, while a lagging replica still responds (R7 newest-reads)."""

from __future__ import annotations

import numpy as np
import pytest

import paramserver
from paramserver.errors import DeadlineExceeded
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.pull import puller
from tests.process.raw_client import caught_up
from tests.process.small import SMALL
from tests.process.timeouts import CALM

ZEROS, ONES = {"w": np.zeros(3, np.float32)}, {"w": np.ones(3, np.float32)}
MODES = {"bsp": paramserver.bsp(), "asp": paramserver.asp()}
STEPS = 3


def versions_read(client, name):
    """Read through new handles, often enough that every replica gets a turn."""
    versions = set()
    for _ in range(3):
        with client.model(name) as reader:
            versions.add(-reader.pull()["w"][0])
    for _ in range(3):
        with client.model(name) as reader:
            versions.add(-reader.tables["ids"].lookup([7])[0, 0])
    return versions


@pytest.mark.parametrize("mode", MODES.values(), ids=MODES)
@pytest.mark.rotating(1)
def test_default_read_is_current_with_quorum_and_fails_without(mode, monkeypatch):
    """Reads return the newest version although one replica is isolated. Once only it remains, they need ALLOW_STALE."""
    monkeypatch.setattr(puller, "SILENCE_S", 60.0)  # A busy machine must not look like a lost quorum.
    options = ServerOptions(flags=(*SMALL.flags, *CALM, "--groups", "1", "--prefer-after-ms", "0"))
    with (
        Cluster(options=options, links=True) as cluster,
        paramserver.connect(cluster.endpoints, pull_policy="round_robin", timeout=60) as client,
    ):
        tables = {"ids": paramserver.table(1, paramserver.sgd(1.0), max_rows=100, buckets=8, init_scale=0.0)}
        model = client.model(
            "m", ZEROS, optimizer=paramserver.sgd(1.0), initial=ZEROS, rank=0, tables=tables, mode=mode
        )
        reader = client.model("m")
        caught_up(cluster)
        behind = min(cluster.addresses.keys() - set(cluster.await_leaders([0, 1]).values()))
        cluster.links.isolate(behind)
        for _ in range(STEPS):
            model.push(ONES, rows={"ids": ([7], np.ones((1, 1), np.float32))}).result()
        assert versions_read(client, "m") == {STEPS}
        assert all(model.pull(if_newer_than=STEPS - 1) is not None for _ in range(9))

        model.close()
        for node in cluster.addresses.keys() - {behind}:
            cluster.kill(node)
        with pytest.raises(DeadlineExceeded, match="ALLOW_STALE"):
            reader.tables["ids"].lookup([7], timeout=1)
        assert reader.pull(consistency=paramserver.ALLOW_STALE).version == 0
        assert reader.tables["ids"].lookup([7], consistency=paramserver.ALLOW_STALE).tolist() == [[0]]
