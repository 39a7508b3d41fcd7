"""A job with worker-side optimizers whose ranks can crash at chosen points, and its single-process reference."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import torch

from benchmarks.recipe.optimizers import ON_WORKERS
from tests.adapters.torch.ranks import Job, Net, groups_of, loss_of

MUON = ON_WORKERS["Muon with AdamW"]
current = threading.local()
"""`reach(point)` of the rank in this thread."""


class Killed(Exception):
    """Simulates a crash. The optimizer stores nothing more after this exception leaves its context."""


class Average:
    """A moving average of the weights that is too large for a tracked-state record."""

    def __init__(self, net):
        self.net = net
        self.values = torch.zeros(270_000, device=next(net.parameters()).device)

    def update(self):
        flat = torch.cat([parameter.detach().flatten() for parameter in self.net.parameters()])
        self.values.lerp_(flat.repeat(100)[: len(self.values)].float(), 0.1)

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


def result_of(net, average):
    return {
        **{name: parameter.detach().clone() for name, parameter in net.named_parameters()},
        "average": average.values,
    }


def assert_same(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def reference(make, steps, ranks=2):
    """Compute DDP's result in one process. With two ranks, the sum does not depend on the order."""
    net = Net()
    optimizers, average = make(groups_of(net), 0.01), Average(net)
    schedulers = [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9) for optimizer in optimizers]
    for step in range(steps):
        own = [torch.autograd.grad(loss_of(net, step, rank), list(net.parameters())) for rank in range(ranks)]
        for parameter, *gradients in zip(net.parameters(), *own, strict=True):
            parameter.grad = sum(gradients) / ranks
        torch.nn.utils.clip_grad_norm_(net.parameters(), 0.5)
        for optimizer_or_scheduler in (*optimizers, *schedulers):
            optimizer_or_scheduler.step()
        average.update()
    return result_of(net, average)


class Run(Job):
    """A job that crashes and restarts a rank once at each (rank, step, point) in `kills`."""

    def __init__(self, servers, make=MUON, ranks=2, kills=(), **options):
        super().__init__(servers, ranks)
        self.make, self.kills, self.options = make, set(kills), options
        self.acknowledged = set()
        self.marks = self.restarts = True

    def train(self, steps, each=lambda run: None):
        """`each` is called after every step."""

        def restarting(rank):
            while True:
                try:
                    return self._rank(rank, steps, each)
                except Killed:
                    if not self.restarts:
                        return None

        return self.run(restarting)

    def _rank(self, rank, steps, each):
        net = Net(seed=rank)
        given = self.make(groups_of(net), 0.01)
        with self.wrap(given[0] if len(given) == 1 else given, net, rank, **self.options) as optimizer:

            def reach(point):
                if (kill := (rank, optimizer.model.step - (point == "stepped"), point)) in self.kills:
                    self.kills.remove(kill)
                    raise Killed

            current.reach = reach
            scheduler, average = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), Average(net)
            optimizer.track(scheduler=scheduler, average=average)
            for step in optimizer.model.steps(steps) if self.marks else range(optimizer.model.step, steps):
                reach("begun")
                optimizer.zero_grad()
                # A step that was acknowledged must not depend on the gradient that a restarted rank computes.
                loss_of(net, step, 50 if step in self.acknowledged else rank).backward()
                reach("averaged")
                if "max_grad_norm" not in self.options:
                    torch.nn.utils.clip_grad_norm_(net.parameters(), 0.5)
                optimizer.step()
                self.acknowledged.add(step)
                reach("stepped")
                scheduler.step()
                average.update()
                each(SimpleNamespace(rank=rank, step=step, net=net, optimizer=optimizer, average=average))
        return result_of(net, average)
