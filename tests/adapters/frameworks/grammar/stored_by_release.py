"""The jobs in `runs-COMMIT.tar.xz`. That release ran `write`, and the tests resume the jobs with `read`."""

from __future__ import annotations

import contextlib
import os
from unittest import mock

import torch

import paramserver.torch
from tests.adapters.frameworks.grammar import cases, data, jobs
from tests.adapters.frameworks.grammar.cases import Case
from tests.adapters.torch.runs import Crash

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
RUNS = {f"released-{at}": case for at, case in enumerate(CASES)}
RUNS |= {form.replace(" ", "-"): Case(carries=form) for form in ("one file", "later generators")}
TRACKED = {"tracked-4": 4, "tracked-6": 6}
"""The step at which each job with a tracked loader fails."""


def flat(parameters):
    return torch.nn.utils.parameters_to_vector(parameters).tolist()


def with_run(name, servers, crash=None):
    case = RUNS[name]
    with cases.patient(), mock.patch.object(jobs, "digest", flat):
        return jobs.FRAMEWORKS[case.framework](
            case, {"name": name, "servers": servers, "every": case.every}, crash=crash
        )[0]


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
    return flat(net.parameters())


def with_shared_tables(name, servers):
    """Subtract 1 from a row of two tables that share storage, and return both rows."""
    names = ("user", "item")
    configs = [{"name": one, "num_embeddings": 9, "embedding_dim": 1} for one in names]
    net, keys = paramserver.torch.EmbeddingCollection(configs), {one: torch.tensor([3]) for one in names}
    sgd = torch.optim.SGD(net.parameters(), 1.0)
    with paramserver.torch.DistributedOptimizer(sgd, net, name=name, servers=servers) as optimizer:
        for _ in range(optimizer.model.step, optimizer.model.step + 1):
            sum(net(keys).values()).sum().backward()
            optimizer.step()
        with torch.no_grad():
            return [row.item() for row in net(keys).values()]


NAMES = [*RUNS, *TRACKED, "shared-tables"]


def write(servers, names=NAMES):
    for name in names:
        if name in RUNS:
            with_run(name, servers, crash=6)
        elif name in TRACKED:
            with_track(name, servers, TRACKED[name])
        else:
            with_shared_tables(name, servers)


def resume(name, servers):
    if name in RUNS:
        return with_run(name, servers)
    with mock.patch.dict(os.environ, PARAMSERVER_RESUME="1"):  # The job would notice the other command line.
        return with_track(name, servers) if name in TRACKED else with_shared_tables(name, servers)


def read(servers, names=NAMES):
    """Resume each job, and return its final parameters."""
    return {name: resume(name, servers) for name in names}
