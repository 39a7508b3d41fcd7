"""During an upgrade from 0.12.0, schedules and clipping work as they did, and their new uses fail clearly."""

from __future__ import annotations

import os
import subprocess
import sys

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.compat.archives import environment_of
from tests.process.small import SMALL

ONES = {"w": np.ones(4, np.float32)}
OLD_WORKER = """
import sys, numpy as np, paramserver
ones = {"w": np.ones(4, np.float32)}
with paramserver.connect(sys.argv[1]) as client:
    model = client.model("mixed", optimizer=paramserver.sgd(1.0), initial=ones, ranks=2, rank=1, max_grad_norm=10.0)
    for given in (None, {"lr": 1.0}, {"lr": 0.5}):
        model.push_pull(ones, hyperparameters=given).result()
"""


@pytest.mark.parametrize("servers", ["0.12.0", "current"])
def test_workers_of_both_releases_share_a_clipped_model_with_a_schedule(tmp_path, servers):
    old = environment_of("47fa3cdd")
    options = ServerOptions(flags=SMALL.flags, environment=old) if servers == "0.12.0" else SMALL
    with Cluster(1, folder=tmp_path, options=options) as cluster, paramserver.connect(cluster.endpoints) as client:
        settings = {"optimizer": paramserver.sgd(1.0), "initial": ONES, "rank": 0}
        model = client.model("mixed", **settings, ranks=2, max_grad_norm=10.0)
        command = [sys.executable, "-c", OLD_WORKER, ",".join(client.nodes.values())]
        with subprocess.Popen(command, env={**os.environ, **old}, cwd=tmp_path) as worker:
            for given in (None, {"lr": 1.0}, {"lr": 0.5}):
                weights = model.push_pull(ONES, hyperparameters=given).result()
        assert (worker.returncode, weights["w"][0]) == (0, -1.5)
        if servers == "0.12.0":
            with pytest.raises(errors.FailedPrecondition, match="older version"):
                client.model("plain", **settings).push_pull(ONES, hyperparameters={"lr": 0.5}).result()
            client.model("unclipped", **settings).close()
            with pytest.raises(errors.FailedPrecondition, match="older version"):
                client.model("unclipped", **settings, max_grad_norm=1.0).push_pull(ONES).result()
