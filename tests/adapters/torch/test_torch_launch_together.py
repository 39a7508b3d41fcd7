"""An unchanged DDP script restarts from a preloaded standby process under `launch --restart-together`."""

from __future__ import annotations

import contextlib
import os
import signal
import sys

import pytest

from paramserver.lab.cluster import Cluster
from tests.unit.cli.launchers import Launcher

SCRIPT = """
import os, sys, time
preloaded = "torch._dynamo" in sys.modules
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(net.parameters())
finish, step = torch.zeros(1), 0
while not finish.item():
    net(torch.randn(8, 4)).sum().backward()
    optimizer.step()
    if (step := step + 1) == 1:
        print("training", os.getpid(), dist.get_world_size(), preloaded)
    time.sleep(0.05)
    dist.all_reduce(finish.fill_(os.path.exists("finish")))
dist.barrier()
os._exit(0)  # gloo's threads can abort the process while the interpreter shuts down
"""


@pytest.mark.rotating(2, among="launched trainers")
def test_ddp_on_two_machines_restarts_once_with_its_lazy_imports_preloaded(tmp_path):
    """One of two workers is killed. Each launcher restarts once, from a standby that has imported `torch._dynamo`."""
    (tmp_path / "train.py").write_text(SCRIPT)
    with Cluster(1) as cluster, contextlib.ExitStack() as stack:
        flags = ("--restart-together", "--servers", cluster.endpoints, "--nnodes", 2, "--node-rank")
        launchers = [
            stack.enter_context(Launcher(tmp_path, *flags, rank, "--", sys.executable, "train.py")) for rank in range(2)
        ]
        pids = [int(launcher.expect(r"training (\d+) 2 False")) for launcher in launchers]
        for launcher in launchers:
            launcher.expect("has a standby")
        os.kill(pids[1], signal.SIGKILL)
        for launcher in launchers:
            launcher.expect(r"training \d+ 2 True")
        (tmp_path / "finish").touch()
        assert [launcher.wait() for launcher in launchers] == [0, 0]
    for launcher in launchers:
        assert "restart 1 of 3" in launcher.output
        assert "restart 2" not in launcher.output
        assert "cannot preload" not in launcher.output
