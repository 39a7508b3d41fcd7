"""`Run` on real machines: names that resolve to loopback, hangs, and short grace periods."""

from __future__ import annotations

import contextlib
import sys
import uuid
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from paramserver.lab import hosts as lab
from paramserver.lab.cluster import PARAMSERVER, Cluster
from paramserver.torch import Run
from paramserver.worker.adapters.pytorch.common import internals
from tests.adapters.torch.processes import Processes

ENVIRONMENT = {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[3])}

ON_DEBIAN = """
import os, socket, torch, torch.distributed as dist, paramserver.torch
socket.sethostname("127.0.1.1")
os.environ["GLOO_SOCKET_IFNAME"] = "eth0"  # NCCL would find this interface itself.
dist.init_process_group("gloo")
del os.environ["GLOO_SOCKET_IFNAME"]
with paramserver.torch.Run("job", net=torch.nn.ParameterList([torch.ones(2)])) as run:
    list(run.steps(2))
    print("stored", run.durable_step, "GLOO_SOCKET_IFNAME" in os.environ)
dist.barrier()
os._exit(0)
"""

HANGS_ONCE = """
import os, threading, torch, paramserver.torch
def write_log():
    threading.Event().wait()
run = paramserver.torch.Run("job", every=1, net=torch.nn.Linear(1, 1))
for step in run.steps(5):
    if step == 3 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        write_log()
print("stored", run.durable_step, "watched", os.path.getsize(os.environ["PARAMSERVER_PULSE"]))
"""


@pytest.mark.rotating(2, among="launched trainers")
@pytest.mark.skipif(bool(lab.unavailable()), reason="needs network namespaces")
def test_groups_connect_although_host_names_resolve_to_loopback(tmp_path):
    """Rank 0 also knows the address of the store only as a loopback address."""
    with lab.Hosts(2) as hosts, Cluster(1) as cluster:
        launch = [*PARAMSERVER, "launch", "--restart-together", "--max-restarts", "0", "--no-tls", "--nnodes", "2"]
        launch += ["--hosts", hosts.address(0), "--local-servers", str(tmp_path)]
        jobs = []
        for at, own in enumerate((["MASTER_ADDR=127.0.1.1"], [])):
            worker = ["env", *own, "unshare", "--uts", sys.executable, "-c", ON_DEBIAN]
            command = hosts.command(at, [*launch, "--node-rank", str(at), "--", *worker])
            jobs.append(cluster.start_child(f"launcher-{at}", command, ENVIRONMENT))
        for job in jobs:
            assert (job.wait(110), "stored 2 False" in job.output()) == (0, True), job.output()


@pytest.mark.rotating(2, among="launched trainers")
def test_watchdog_prints_the_stack_of_a_hung_loop_and_restarts_it():
    with Cluster(1) as cluster:
        command = [*PARAMSERVER, "launch", "--restart-together", "--cold-restarts", "--watchdog", "4"]
        command += ["--max-restarts", "9", "--servers", cluster.endpoints, "--", sys.executable, "-c", HANGS_ONCE]
        job = cluster.start_child("launcher", command, ENVIRONMENT)
        assert job.wait(110) == 0, job.output()
        for text in ("hangs: it has taken no step", "in write_log", "stored 5 watched 0"):
            assert text in job.output()


def hang_before_a_version(name, servers):
    with Run(name, servers=servers, every=2, values={"step": 0}) as run:
        inherited = internals.timeout_of(run._job.ballots._group).total_seconds()
        try:
            for step in run.steps(9):
                if step == 1 and dist.get_rank() == 0:
                    dist.barrier()  # This stands for a hang, which ends when rank 1 has given up.
                    return [inherited, ""]
                if step == 1:
                    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=0.2), run._job.ballots._group)
        except RuntimeError as error:
            dist.barrier()
            return [inherited, str(error)]


def test_a_rank_that_hangs_before_a_version_is_awaited_only_for_the_scripts_timeout(tmp_path, servers):
    with contextlib.closing(Processes(2, tmp_path)) as two:
        first, second = two.run(hang_before_a_version, name=uuid.uuid4().hex, servers=servers)
    assert first[0] == second[0] == 100
    assert "has not ended its step within the timeout of init_process_group" in second[1]


@pytest.mark.parametrize(("grace_s", "warnings"), [("0", 1), ("3600", 0)])
def test_a_grace_period_that_is_too_short_is_reported_once(servers, monkeypatch, caplog, grace_s, warnings):
    monkeypatch.setenv("PARAMSERVER_GRACE_S", grace_s)
    with Run(uuid.uuid4().hex, servers=servers, every=1, net=torch.nn.Linear(1, 1)) as run:
        list(run.steps(4))
    assert caplog.text.count("raise --grace") == warnings
