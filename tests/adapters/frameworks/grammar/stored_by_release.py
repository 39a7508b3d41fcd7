"""Jobs that fail under a released client, so that a test can resume them. Usage: stored_by_release.py SERVERS"""

from __future__ import annotations

import contextlib
import sys
from unittest import mock

import torch

import paramserver.torch
from tests.adapters.frameworks.grammar import data, jobs
from tests.adapters.frameworks.grammar.cases import Case
from tests.adapters.torch.runs import Crash, digest

CASES = [
    Case(sampler="generator", augments=True, optimizer="AdamW with a schedule"),
    Case(sampler="distributed", loop="steps", every=4),
    Case(loader="torchdata", workers="persistent", augments=True),
    Case(loader="torchdata", workers="persistent", augments=True, every=4),
    Case(loader="Accelerate", augments=True),
    Case("Lightning", sampler="generator", augments=True),
    Case("Lightning", sampler="stream"),
    Case("Trainer", augments=True),
]
TRACKED_FAILURES = (4, 6)


def options(at, servers):
    return {"name": f"released-{at}", "servers": servers, "every": CASES[at].every}


def with_track(name, servers, crash=None, case=CASES[2]):
    net, loader = jobs.new_net(), data.new_loader(case, 3)
    adam = torch.optim.Adam(net.parameters())
    with paramserver.torch.DistributedOptimizer(adam, net, name=name, servers=servers) as optimizer:
        optimizer.track(loader=loader)
        with contextlib.suppress(Crash):
            for _ in optimizer.epochs(3):
                for batch in loader:
                    if optimizer.model.step == crash:
                        raise Crash
                    optimizer.zero_grad()
                    net(batch).square().mean().backward()
                    optimizer.step()
    return digest(net.parameters())


if __name__ == "__main__":
    assert not hasattr(paramserver.torch.Run, "boundary"), "this is not the released client"
    for at, case in enumerate(CASES):
        with mock.patch("paramserver.worker.adapters.pytorch.run.job.CLOSE_S", 60):  # This is the path in that release.
            jobs.FRAMEWORKS[case.framework](case, options(at, sys.argv[1]), crash=6)
    for crash in TRACKED_FAILURES:
        with_track(f"tracked-{crash}", sys.argv[1], crash)
