"""`DistributedOptimizer` continues with another number of ranks after `Change(ranks=)`."""

import os
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch.testing._internal.distributed.multi_threaded_pg import ThreadLocalWorld
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from paramserver import Change
from paramserver.torch import DistributedOptimizer
from paramserver.worker.adapters import run_identity
from paramserver.worker.adapters.pytorch.optimizer.collectives import backend

DATA = torch.linspace(-1, 2, 48).reshape(24, 2)


def build():
    net = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.ones_(net.weight)
    return net, torch.optim.Adam(net.parameters(), lr=0.1)


@pytest.fixture
def launch(servers, monkeypatch):
    """Return a function that runs a script on one thread per rank."""

    def run(script, ranks, *arguments):
        def process(rank):
            dist.init_process_group("paramserver", rank=rank, world_size=ranks, timeout=timedelta(seconds=60))
            try:
                return script(rank, {"name": name, "rank": rank, "ranks": ranks, "timeout": 60}, *arguments)
            finally:
                dist.destroy_process_group()
                del backend._exchanges[os.environ["PARAMSERVER_LAUNCH"], rank]

        monkeypatch.setenv("PARAMSERVER_LAUNCH", uuid.uuid4().hex)
        run_identity._openings.first.clear()  # A new process has opened no model.
        with ThreadPoolExecutor(ranks) as pool:
            return list(pool.map(process, range(ranks)))

    name = uuid.uuid4().hex
    monkeypatch.setenv("PARAMSERVER_SERVERS", servers)
    monkeypatch.setattr(dist.distributed_c10d, "_world", ThreadLocalWorld())
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # init_process_group replaces it.
    torch._C._distributed_c10d._set_thread_isolation_mode(True)
    yield run
    torch._C._distributed_c10d._set_thread_isolation_mode(False)


@pytest.mark.parametrize(("place", "kind"), [("servers", DataLoader), ("workers", StatefulDataLoader)])
@pytest.mark.rotating(1)
def test_the_same_global_batches_give_the_weights_of_plain_pytorch(launch, place, kind):
    """The job stops within epochs and at the end of one. It restarts once without a new change."""

    def script(rank, options, changes, stop):
        net, adam = build()
        loader = kind(DATA, 6 // options["ranks"], sampler=DistributedSampler(DATA))
        with DistributedOptimizer(adam, net, update_on=place, change=changes, **options) as optimizer:
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
            optimizer.track(loader=loader, scheduler=scheduler)
            for epoch in optimizer.epochs(3):
                dist.barrier()
                loader.sampler.set_epoch(epoch)
                for batch in loader:
                    optimizer.zero_grad()
                    net(batch).square().mean().backward()
                    optimizer.step()
                    scheduler.step()
                    if optimizer.model.step == stop:
                        return None
        return net.weight

    changes = [Change(ranks=3), Change(ranks=1)]
    for ranks, count, stop in ((2, 0, 6), (3, 1, 7), (3, 1, 8), (1, 2, None)):
        found = launch(script, ranks, changes[:count], stop)
    net, adam = build()
    scheduler, sampler = torch.optim.lr_scheduler.ExponentialLR(adam, 0.8), DistributedSampler(DATA, 1, 0)
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for batch in DataLoader(DATA, 6, sampler=sampler):
            adam.zero_grad()
            net(batch).square().mean().backward()
            adam.step()
            scheduler.step()
    torch.testing.assert_close(found, [net.weight])


def test_new_ranks_share_counters_and_large_objects_but_not_generators(launch, caplog):
    def script(rank, options, change, steps):
        (net, adam), counts, average = build(), {"steps": 0}, torch.nn.Embedding.from_pretrained(torch.zeros(600, 600))
        noise, order = (torch.Generator().manual_seed(rank) for _ in range(2))
        loader = DataLoader(DATA, 4, shuffle=True, generator=order)
        with DistributedOptimizer(adam, net, change=change, **options) as optimizer:
            optimizer.track(loader=loader, noise=noise, counts=counts, average=average)
            batches = iter(loader)
            for _ in optimizer.model.steps(steps):
                optimizer.zero_grad()
                net(batch := next(batches)).sum().backward()
                optimizer.step()
                counts["steps"] += 1
                average.weight += 1
        assert counts["steps"] == average.weight[0, 0] == steps
        return batch.tolist(), torch.rand(1, generator=noise).item()

    launch(script, 1, None, 2)
    assert all(one != other for one, other in zip(*launch(script, 2, Change(ranks=2), 4), strict=True))
    assert "the random state, noise will start from the beginning" in caplog.text
