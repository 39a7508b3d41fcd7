"""DistributedOptimizer reports its scalars, its device and the parts of its steps."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import paramserver
from paramserver.lab.cluster import wait_for
from paramserver.torch import DistributedOptimizer
from tests.process.jobs import job_of

STEPS = 6
KINDS = {
    "servers": {},
    "clipped": {"max_grad_norm": 1.0},
    "no overlap": {"overlap": False},
    "local update": {"local_update": True},
    "workers": {"update_on": "workers"},
    "asp": {"mode": paramserver.asp()},
}


@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_step_reports_its_loss_and_its_times(servers, kind, monkeypatch):
    monkeypatch.setattr("paramserver.worker.push.meter.PERIOD_S", 0.0)

    def train(rank):
        net, place = torch.nn.Linear(3, 1), {"name": kind, "servers": servers, "rank": rank, "ranks": 2}
        with DistributedOptimizer(torch.optim.AdamW(net.parameters()), net, **place, **KINDS[kind]) as optimizer:
            for step in optimizer.model.steps(STEPS):
                optimizer.zero_grad()
                loss = net(torch.full((1, 3), rank + 1.0)).sum()
                loss.backward()
                optimizer.step(scalars={"loss": 0 * loss + step + rank})
            return optimizer.step_times

    with ThreadPoolExecutor(2) as threads:
        for times in threads.map(train, range(2)):
            assert min(times.computing, times.committing) > 0
    job = wait_for(lambda: job_of(servers, kind), "the job", 60)
    assert [row.device for row in job.ranks] == ["cpu", "cpu"]
    assert [one.curve for one in job.scalars] == [tuple((step, step + 0.5) for step in range(STEPS))]
