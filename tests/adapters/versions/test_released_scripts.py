"""The features of earlier releases work with every supported PyTorch. `make test-versions` tests the oldest."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import paramserver.torch
from paramserver.lab.cluster import PARAMSERVER, Cluster


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield cluster.endpoints


def build():
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))
    return net, torch.optim.AdamW(net.parameters(), lr=0.01)


def train(net, optimizer, scheduler, steps):
    for _ in steps:
        optimizer.zero_grad()
        net(torch.randn(6, 4)).square().mean().backward()
        optimizer.step()
        scheduler.step()


def test_a_resumed_job_with_tracked_state_equals_plain_pytorch(servers):
    """A job with a tracked StepLR scheduler stops at step 3 and resumes until step 6. It matches six uninterrupted
    PyTorch steps.
    """
    expected, adamw = build()
    train(expected, adamw, torch.optim.lr_scheduler.StepLR(adamw, 2), range(6))
    for steps in (3, 6):
        net, adamw = build()
        with paramserver.torch.DistributedOptimizer(adamw, net, name="job", servers=servers, rank=0, ranks=1) as ours:
            ours.track(scheduler=(scheduler := torch.optim.lr_scheduler.StepLR(ours, 2)))
            train(net, ours, scheduler, ours.model.steps(steps))
    torch.testing.assert_close(net.state_dict(), expected.state_dict())


def test_an_embedding_table_trains_like_pytorchs(servers):
    """A table and an `nn.Embedding` start from the same rows. They still match after an SGD step with a repeated
    key.
    """
    rows, keys = torch.randn(5, 3), torch.tensor([1, 3, 1])
    plain, table = (kind.Embedding.from_pretrained(rows.clone(), freeze=False) for kind in (nn, paramserver.torch))
    net, options = nn.Sequential(table), {"name": "table", "servers": servers, "rank": 0, "ranks": 1}
    with paramserver.torch.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), net, **options) as ours:
        for module, optimizer in ((net, ours), (plain, torch.optim.SGD(plain.parameters(), 0.1))):
            module(keys).square().sum().backward()
            optimizer.step()
        torch.testing.assert_close(net(keys), plain(keys))


def test_the_diloco_example_runs(servers):
    script = Path(__file__).parents[3] / "examples/elastic_training/diloco_torch.py"
    command = [*PARAMSERVER, "launch", "-n", "2", "--max-restarts", "0", "--", sys.executable, script, "2"]
    result = subprocess.run(command, env=os.environ | {"PARAMSERVER_SERVERS": servers}, capture_output=True, text=True)
    assert (result.returncode, "loss" in result.stdout) == (0, True), result.stderr
