"""A small training job for the tests of `Run`. It uses every kind of state that a restart must restore."""

from __future__ import annotations

import contextlib
import copy
import hashlib
import itertools
import random

from tests.adapters import devices

# isort: split
import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from paramserver.torch import Run

EPOCHS, BATCHES = 3, 5


class Crash(Exception):
    """Ends a job within an iteration."""


class Augmented(torch.utils.data.Dataset):
    def __init__(self, size):
        self.rows = torch.randn(size, 7, generator=torch.Generator().manual_seed(1))

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index] + torch.rand(7) * random.random() * np.random.rand()


class Net(nn.Module):
    """The layers are not defined in the order of their use, so DDP reorders its buckets."""

    def __init__(self):
        super().__init__()
        self.head, self.frozen = nn.Linear(65, 2), nn.Linear(7, 7).requires_grad_(False)
        self.body = nn.Sequential(nn.Linear(7, 65), nn.BatchNorm1d(65), nn.Dropout(0.2), nn.Linear(65, 65))

    def forward(self, rows):
        return self.head(self.body(self.frozen(rows))).square().mean()


def complete(tensor):
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach().cpu()


def digest(tensors):
    return hashlib.sha256(b"".join(complete(tensor).numpy().tobytes() for tensor in tensors)).hexdigest()


class Training:
    def __init__(self, wrap=None, stateful=False, own_generator=False, **loading):
        rank, ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        self.device = devices.of_process(rank) if ranks > 1 else devices.DEVICE
        torch.manual_seed(0)
        self.net = Net().to(self.device)
        self.average = copy.deepcopy(self.net).requires_grad_(False)
        if wrap == "ddp":
            self.net = nn.parallel.DistributedDataParallel(self.net, bucket_cap_mb=0.005)
        elif wrap:
            from torch.distributed.fsdp import fully_shard

            shape, names = ((2, 2), ("replicas", "shards")) if wrap == "hsdp" else ((ranks,), None)
            mesh = dist.init_device_mesh(torch.device(self.device).type, shape, mesh_dim_names=names)
            for module in (self.net.body, self.net, self.average):
                fully_shard(module, mesh=mesh)
        self.optimizer = torch.optim.AdamW(self.net.parameters(), lr=0.01)
        self.scheduler = torch.optim.lr_scheduler.MultiStepLR(self.optimizer, [4, 11], 0.5)
        data = Augmented(4 * BATCHES * ranks)
        order = {"sampler": DistributedSampler(data)} if ranks > 1 else {"shuffle": True}
        order |= {"generator": torch.Generator().manual_seed(2)} if own_generator else {}
        self.loader = (StatefulDataLoader if stateful else DataLoader)(data, 4, **order, **loading)
        self.totals = {"steps": 0, "loss": 0.0, "epochs": []}
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(rank + 1)

    def run(self, name, servers, **options):
        names = ("net", "optimizer", "scheduler", "loader", "average", "totals")
        return Run(name, servers=servers, **{key: getattr(self, key) for key in names}, **options)

    def step(self, rows):
        self.optimizer.zero_grad()
        loss = self.net(rows.to(self.device))
        loss.backward()
        nn.utils.clip_grad_norm_(self.net.parameters(), 1.0)
        self.optimizer.step()
        self.scheduler.step()
        for average, current in zip(self.average.parameters(), self.net.parameters(), strict=True):
            average.lerp_(current.detach(), 0.1)
        self.totals["steps"] += 1
        self.totals["loss"] += loss.item()

    def set_epoch(self, epoch):
        if isinstance(self.loader.sampler, DistributedSampler):
            self.loader.sampler.set_epoch(epoch)

    def by_epochs(self, run, after_step):
        for epoch in (run.epochs if run else range)(EPOCHS):
            self.set_epoch(epoch)
            self.totals["loss"] = random.random()
            self.optimizer.param_groups[0]["lr"] *= 0.9
            for index, rows in (run.enumerate if run else enumerate)(self.loader):
                self.step(rows + index)
                after_step(self.totals["steps"])
            self.totals["epochs"].append(self.totals["loss"])

    def by_steps(self, run, after_step):
        def cycle():
            for epoch in itertools.count(run.step // BATCHES if run else 0):
                self.set_epoch(epoch)
                yield from self.loader

        batches = cycle()
        for step in (run.steps if run else range)(EPOCHS * BATCHES):
            self.step(next(batches))
            after_step(step + 1)

    def result(self):
        moments = (moment for state in self.optimizer.state_dict()["state"].values() for moment in state.values())
        shared = digest([*self.net.parameters(), *self.average.parameters(), *moments])
        return {"shared": shared, "buffers": digest(self.net.buffers()), "totals": self.totals}


def train(name=None, servers=None, crash=None, loop="epochs", peek=False, **settings):
    """Train with plain PyTorch if there is no name. Return the step at which the job began, and its result."""
    job = Training(**settings)
    run = job.run(name, servers, every=1000) if name else None
    first = run.step if run else 0
    if peek:
        next(iter(job.loader))

    def after_step(steps):
        if steps + 1 == crash:
            run.flush()
        if steps == crash:
            raise Crash

    with run or contextlib.nullcontext(), contextlib.suppress(Crash):
        getattr(job, f"by_{loop}")(run, after_step)
    return first, job.result()
