"""Runs `paramserver chaos run` on PyTorch scripts."""

import json
import subprocess
import sys

import pytest

from paramserver.processes.child import tied

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

SCRIPT = """
import torch
import paramserver.torch

torch.manual_seed(0)
net = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
{setup}
for step in steps:
    optimizer.zero_grad()
    net(torch.randn(8, 4, generator=torch.Generator().manual_seed(step))).square().mean().backward()
    optimizer.step()
"""
SYNCHRONOUS = """
optimizer = paramserver.torch.DistributedOptimizer(optimizer, net, name="m")
steps = optimizer.model.steps(10**9)
"""
DILOCO_GROUP = """
torch.distributed.init_process_group("gloo")
net = torch.nn.parallel.DistributedDataParallel(net)
steps = paramserver.torch.DiLoCo(net, optimizer, name="m", sync_every=5).steps(rounds=10**9)
"""
PLAN = {"version": 1, "margin": 3, "rest_s": [0, 0], "baseline_s": 0, "hang_s": 60, "faults": [{"kind": "kill_leader"}]}


@pytest.mark.parametrize(
    ("setup", "flags", "not_identical"),
    [(SYNCHRONOUS, [], 0), (DILOCO_GROUP, ["--restart-together"], None)],
    ids=["synchronous", "diloco group"],
)
def test_the_stall_of_a_script_is_measured(tmp_path, setup, flags, not_identical):
    (script := tmp_path / "train.py").write_text(SCRIPT.format(setup=setup))
    (plan := tmp_path / "plan.json").write_text(json.dumps(PLAN))
    chaos = ["chaos", "run", "--plan", str(plan), "--out", str(tmp_path / "out"), "--json", "-n2", *flags]
    command = tied([sys.executable, "-m", "paramserver", *chaos, "--", sys.executable, str(script)])
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)
    assert (summary["stall_ms"]["kill_leader"]["n"], summary["not_identical"]) == (1, not_identical)
