"""Warm restarts and process groups of `paramserver launch`, with real PyTorch."""

from __future__ import annotations

import os
import re
import signal
import sys

import pytest
import torch

import paramserver.torch
from paramserver.lab.cluster import Cluster
from tests.adapters.forked.python import python
from tests.unit.cli.launchers import ROOT, Launcher

pytestmark = pytest.mark.timeout(300)

TRAIN = """
import hashlib, os, sys, time
import torch
import seeds
from paramserver.torch import DistributedOptimizer

with open(f"runs-{sys.argv[1]}", "a") as runs:
    runs.write("x")
group = "MASTER_ADDR" in os.environ
net = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.3), torch.nn.Linear(16, 1))
data = torch.randn(32, 8)  # not tracked: it is right only if the restarted process starts from the same random state
if group:
    torch.distributed.init_process_group("gloo")
    net = torch.nn.parallel.DistributedDataParallel(net)
with DistributedOptimizer(torch.optim.AdamW(net.parameters()), net, name=sys.argv[1]) as optimizer:
    optimizer.track()
    for step in optimizer.model.steps(6):
        print("step", step, os.getpid())
        while os.path.exists(f"hold-{step}"):
            time.sleep(0.02)
        optimizer.zero_grad()
        net(data).square().mean().backward()
        optimizer.step()
print("final", hashlib.sha256(b"".join(param.detach().numpy().tobytes() for param in net.parameters())).hexdigest())
os._exit(0)
"""
SEEDS_AT_IMPORT = "import os, torch\ntorch.manual_seed(int(os.environ['RANK']))"
SEEDS_IN_THE_SCRIPT = "import os, torch\ntorch.manual_seed(int(os.environ['RANK']) + 7 * int(os.environ['GROUP_RANK']))"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as running:
        yield running


def launch(directory, cluster, name, *flags, program=sys.executable):
    (directory / "train.py").write_text(TRAIN)
    environment = {
        "PYTHONPATH": f"{directory}/site-packages:{ROOT}",
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
    }
    args = ("--servers", cluster.endpoints, *flags, "--", program, "train.py", name)
    return Launcher(directory, *args, **environment)


def test_a_warm_restart_gives_the_weights_of_a_run_without_faults(tmp_path, cluster):
    """A worker is killed at step 3. Its standby process takes over and reaches bit-identical weights."""
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/seeds.py").write_text(SEEDS_AT_IMPORT)
    with launch(tmp_path, cluster, "calm", program=python()) as launcher:
        expected = launcher.expect(r"final (\w+)")
    (tmp_path / "hold-3").touch()
    with launch(tmp_path, cluster, "killed") as launcher:
        pid = launcher.expect(r"step 3 (\d+)")
        launcher.expect("has a standby")
        assert (tmp_path / "runs-killed").read_text() == "x"
        os.kill(int(pid), signal.SIGKILL)
        launcher.expect(r"restart 1 of 3, process \d+ \(warm\)")
        (tmp_path / "hold-3").unlink()
        assert launcher.expect(r"final (\w+)") == expected
    assert "cold" not in launcher.output
    assert "cannot preload" not in launcher.output


def test_only_the_process_group_of_the_failed_worker_restarts(tmp_path, cluster):
    """One of four workers is killed. Only its two-process group restarts, and all workers get the same weights."""
    (tmp_path / "seeds.py").write_text(SEEDS_IN_THE_SCRIPT)
    (tmp_path / "hold-3").touch()
    flags = ("groups", "--process-group", "--nnodes", 2, "--node-rank")
    with (
        launch(tmp_path, cluster, *flags, 0, "-n", 2, program=python()) as first,
        launch(tmp_path, cluster, *flags, 1, "-n", 2, program=python()) as second,
    ):
        os.kill(int(second.expect(r"\[3\] step 3 (\d+)")), signal.SIGKILL)
        second.expect(r"rank 3 was killed by SIGKILL .* restart 1 of 3.*the process group is now processes \d+, \d+")
        (tmp_path / "hold-3").unlink()
        assert (first.wait(), second.wait()) == (0, 0)
    digests = re.findall(r"final (\w+)", first.output + second.output)
    assert (len(digests), len(set(digests))) == (4, 1)
    assert (tmp_path / "runs-groups").read_text() == "x" * 6
    assert "restart 1" not in first.output


def test_a_rank_that_the_script_has_spawned_is_rejected(monkeypatch):
    monkeypatch.setenv("PARAMSERVER_RANKS", "1")
    monkeypatch.setattr("multiprocessing.parent_process", object)
    with pytest.raises(paramserver.errors.FailedPrecondition, match=r"remove mp\.spawn"):
        torch.distributed.init_process_group("paramserver", rank=0, world_size=2)


HANGS = """
import os, time
import torch, torch.distributed as dist
from torchdata.stateful_dataloader import StatefulDataLoader
from paramserver.torch import DistributedOptimizer

def meet(place):
    if dist.get_rank() == 0 and not os.path.exists(place):
        open(place, "w").close()
        open(f"hung-{os.getpid()}", "w").close()
        time.sleep(3600)
    dist.barrier()

net, loader = torch.nn.Linear(4, 1), StatefulDataLoader(torch.ones(8, 4), batch_size=4)
sgd = torch.optim.SGD(net.parameters(), lr=0.1)
print("imported")
while not os.path.exists("start"):
    time.sleep(0.02)
dist.init_process_group("paramserver")
meet("set-up")
with DistributedOptimizer(sgd, net, name="hangs") as optimizer:
    optimizer.track(loader=loader)
    for epoch in optimizer.epochs(2):
        meet(f"epoch {epoch}")
        for inputs in loader:
            optimizer.zero_grad()
            net(inputs).sum().backward()
            optimizer.step()
    meet("after the loop")
"""
SPARE_SLOW_STARTS = """
import os
from paramserver.cli.jobs.launcher.job import Job
abort = Job.abort_hung
def abort_if_hung(job, local, *rest):
    if (worker := job._workers.get(local)) and os.path.exists(f"hung-{worker.process.pid}"):
        abort(job, local, *rest)
Job.abort_hung = abort_if_hung
"""
"""On a busy machine, importing PyTorch takes longer than the test's short watchdog timeout."""


@pytest.mark.rotating(2, among="launched trainers")
def test_the_watchdog_finds_hangs_before_between_and_after_the_steps(tmp_path, cluster):
    """Rank 0 hangs during setup, before each epoch and after the loop. The watchdog restarts it, and the job
    finishes.
    """
    (tmp_path / "train.py").write_text(HANGS)
    flags = ("--servers", cluster.endpoints, "-n", 2, "--watchdog", 3, "--max-restarts", 50)
    with Launcher(tmp_path, *flags, "--", sys.executable, "train.py", patch=SPARE_SLOW_STARTS) as launcher:
        launcher.expect("imported", 2)
        launcher.expect("has a standby", 2)
        (tmp_path / "start").touch()
        launcher.expect("watchdog: rank 0", 4)
        assert launcher.wait() == 0
    assert (tmp_path / "after the loop").exists()
