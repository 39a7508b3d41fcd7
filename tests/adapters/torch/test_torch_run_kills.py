"""Three ranks with `Run` and three servers get SIGKILL during uploads. The result must equal plain PyTorch's."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import sys
from pathlib import Path

import pytest

from paramserver.lab.cluster import PARAMSERVER, Cluster, wait_for
from tests.adapters.forked.python import python

STAGES = ("copied", "partly sent", "sent", "committed")
VICTIMS = {"rank 0": [0], "rank 2": [2], "all ranks": [0, 1, 2], "leader": []}
KILLS = {
    "ddp": [*zip(STAGES, VICTIMS, strict=True), ("sent", "everything")],
    "fsdp": [*zip(STAGES, reversed(VICTIMS), strict=True), ("sent", "everything")],
}
ALL_KILLS = [*itertools.product(STAGES, VICTIMS), ("sent", "everything")]
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[3])}


def kill(pids):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):  # The launcher kills the other ranks after the first.
            os.kill(pid, signal.SIGKILL)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("wrap", "kills", "warm"),
    [
        pytest.param("fsdp", KILLS["fsdp"], False, id="fsdp"),
        pytest.param("ddp", KILLS["ddp"], False, id="ddp", marks=pytest.mark.long),
        pytest.param("ddp", ALL_KILLS, True, id="every pair", marks=pytest.mark.long),
    ],
)
def test_kills_at_every_stage_of_an_upload_change_nothing(tmp_path, wrap, kills, warm):
    """Ranks and the leader are killed at each upload stage, and then every process is killed.

    torchrun finishes the job, and the result is bit-identical to plain PyTorch.
    """
    script = ["-m", "tests.adapters.torch.run_job", str(tmp_path), wrap]
    launch = [*PARAMSERVER, "launch", "--restart-together", "-n", "3", "--max-restarts", "20", "--"]
    launch += [sys.executable if warm else python()]
    torchrun = [python(), "-m", "torch.distributed.run", "--nproc-per-node", "3", "--local-addr", "127.0.0.1"]
    torchrun += ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0"]
    with Cluster() as cluster:
        environment = ENVIRONMENT | {"PARAMSERVER_SERVERS": cluster.endpoints}
        job = cluster.start_child("launcher", [*launch, *script, *(stage for stage, _ in kills)], environment)
        wait_for(lambda: job.output().count("has a standby") >= 3 * warm or not job.running, "the standbys", 200)
        for number, (_, victim) in enumerate(kills):
            stop = tmp_path / f"stop{number}"
            wait_for(lambda stop=stop: stop.exists() or not job.running, f"stop {number}", 200)
            assert job.running, job.output()
            pids = json.loads(stop.read_text())
            if victim == "leader":
                cluster.kill(leader := cluster.leader_of(0))
                (tmp_path / f"resume{number}").touch()
                cluster.start_server(leader)
            elif victim == "everything":
                job.kill()
                kill(pids)
            else:
                kill(pids[rank] for rank in VICTIMS[victim])
        for node in cluster.servers:
            cluster.kill(node)
        for node in cluster.servers:
            cluster.start_server(node, wait=False)
        cluster.await_ready(cluster.servers)
        last = cluster.start_child("torchrun", [*torchrun, *script], environment)
        assert last.wait(200) == 0, last.output()
    for rank in range(3):
        outcome = json.loads((tmp_path / f"rank{rank}").read_text())
        assert outcome["first"] >= 3
        assert outcome["result"] == outcome["expected"]
