"""A full table on real processes: the launcher, `model grow`, and a worker of 0.12.0 (T14 full-tables)."""

import os
import re
import shlex
import subprocess
import sys

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import PARAMSERVER, Cluster
from tests.compat.archives import environment_of
from tests.process.small import SMALL

SCRIPT = """
import sys
import numpy as np
import paramserver

tables = {"ids": paramserver.table(1, paramserver.sgd(1.0), max_rows=100, init_scale=0)}
mode = getattr(paramserver, sys.argv[2])()
with paramserver.connect() as client, client.model(sys.argv[1], tables=tables, mode=mode, rank=0) as model:
    while model.step < 6:
        keys = np.arange(50) + 50 * model.step
        model.push(rows={"ids": (keys, np.full((50, 1), -1, np.float32))}).result()
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, options=SMALL) as started:
        yield started


def grow_and_resume(cluster, name, output, run):
    """Run the command that the error names, and then the job."""
    assert f"table 'ids' of model '{name}' is full (max_rows=100), so step 2 cannot add" in output
    assert "is full (max_rows=100): a step with new keys has failed" in cluster.command("status").stdout
    _, *command = shlex.split(re.search("`(paramserver model grow .*?)`", output)[1])
    assert cluster.command(*command).returncode == 0
    assert run().returncode == 0
    with paramserver.connect(cluster.endpoints) as client:
        rows = client.model(name).tables["ids"].lookup(np.arange(300), consistency=paramserver.LINEARIZABLE)
    assert (rows == 1).all()


@pytest.mark.parametrize(("mode", "flags"), [("asp", []), ("bsp", ["--restart-together"])], ids=["alone", "together"])
def test_the_launcher_spends_no_restart_on_a_full_table(cluster, tmp_path, mode, flags):
    (tmp_path / "job.py").write_text(SCRIPT)
    launch = [*PARAMSERVER, "launch", "-n", "1", "--cold-restarts", "--servers", cluster.endpoints, *flags]

    def run():
        command = [*launch, "--", sys.executable, "job.py", mode, mode]
        return subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    stopped = run()
    assert (stopped.returncode, "restart 1 of" in stopped.stdout) == (1, False), stopped.stdout
    assert "no restart, because table 'ids'" in stopped.stdout
    grow_and_resume(cluster, mode, stopped.stdout, run)


def test_a_released_worker_stops_with_the_same_advice(cluster, tmp_path):
    environment = {**os.environ, **environment_of("47fa3cdd"), "PARAMSERVER_SERVERS": cluster.endpoints}

    def run():
        command = [sys.executable, "-c", SCRIPT, "released", "asp"]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)

    stopped = run()
    assert "errors.FailedPrecondition: table 'ids'" in stopped.stderr
    grow_and_resume(cluster, "released", stopped.stderr, run)
