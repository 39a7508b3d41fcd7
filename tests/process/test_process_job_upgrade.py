"""A job's scalars and step times during an upgrade from 0.12.0, and through the loss of a server."""

import os
import subprocess
import sys

import numpy as np

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.child import Child
from tests.compat.archives import environment_of
from tests.process.jobs import job_of
from tests.process.small import SMALL
from tests.process.timeouts import CALM

ONES = {"w": np.ones(4, np.float32)}
OLD_WORKER = """
import sys, numpy as np, paramserver
with paramserver.connect(sys.argv[1], timeout=100) as client:
    model = client.model("job", rank=1)
    for _ in model.steps(int(sys.argv[2])):
        model.push_pull({"w": np.ones(4, np.float32)}).result()
"""


def test_scalars_never_reach_an_older_server_and_survive_the_leader_once_all_are_upgraded(tmp_path, monkeypatch):
    """Rank 1 runs 0.12.0 throughout. Rank 0 passes a loss, and asks for the step times in every step."""
    monkeypatch.setattr("paramserver.worker.push.meter.PERIOD_S", 0.0)
    old = environment_of("47fa3cdd")
    options = ServerOptions(flags=(*SMALL.flags, *CALM, "--groups", "1"), environment=old)
    with (
        Cluster(folder=tmp_path, options=options) as cluster,
        paramserver.connect(cluster.endpoints, timeout=100) as client,
    ):

        def train(until):
            with client.model("job", optimizer=paramserver.sgd(1.0), initial=ONES, ranks=2, rank=0) as model:
                command = [sys.executable, "-c", OLD_WORKER, cluster.endpoints, str(until)]
                with subprocess.Popen(command, env=os.environ | old, cwd=tmp_path) as worker:
                    for step in model.steps(until):
                        weights = model.push_pull(ONES, scalars={"loss": step}).result()
                assert (worker.returncode, weights["w"][0]) == (0, 1 - until)
                return model.step_times

        def upgrade(node):
            server = cluster.servers[node]
            assert server.terminate(60) == 0
            cluster.servers[node] = Child(server.name, server.command, server.log)
            cluster.start_server(node)

        def await_health():
            assert cluster.command("health", "--strict", "--wait", "100", timeout_s=200).returncode == 0

        def loss():
            job = job_of(cluster.running_endpoints, "job")
            return job.scalars[0] if job and job.scalars else None

        assert train(4) is None
        assert cluster.command("status", "--timeout=60").stdout.startswith("health ")
        upgrade(1)
        upgrade(2)
        cluster.wait_for(lambda: cluster.leader_of(0) != 3 or None, "an upgraded leader")
        train(8)
        await_health()  # Node 3 would report an alarm for a command that it cannot read.
        upgrade(3)
        await_health()
        assert train(16).committing > 0
        before = cluster.wait_for(loss, "the loss")
        assert before.curve[-8:] == tuple((step, step) for step in range(8, 16))
        cluster.kill(cluster.leader_of(0))
        assert cluster.wait_for(loss, "the loss on the next leader") == before
