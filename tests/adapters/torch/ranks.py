"""Runs the ranks of a job as threads on real servers, and the same job in one process with PyTorch's own optimizer."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import torch

from paramserver import LINEARIZABLE
from paramserver.torch import DistributedOptimizer
from tests.adapters.devices import DEVICE

_names = itertools.count()


class Job:
    """One model on the servers."""

    def __init__(self, servers: str, ranks: int = 1) -> None:
        self.servers, self.ranks, self.name = servers, ranks, f"job{next(_names)}"

    def wrap(self, optimizer, net, rank=0, **options) -> DistributedOptimizer:
        settings = {"name": self.name, "servers": self.servers, "rank": rank, "ranks": self.ranks, "timeout": 60}
        return DistributedOptimizer(optimizer, net, **{**settings, "block_bytes": 4096, **options})

    def run(self, train: Callable[[int], object]) -> list:
        # Threads share autograd's thread of a device, where a rank that waits in backward() would block the others.
        on_own_thread = partial(torch.autograd.set_multithreading_enabled, False)
        with ThreadPoolExecutor(self.ranks, initializer=on_own_thread) as pool:
            return list(pool.map(train, range(self.ranks)))


class Net(torch.nn.Module):
    """Tied weights, a branch that may go unused, and tensors that share blocks. It does not use the global seed."""

    def __init__(self, seed: int = 0, norm: bool = False) -> None:
        super().__init__()
        self.first, self.branch = torch.nn.Linear(40, 40), torch.nn.Linear(40, 40)
        self.norm = torch.nn.BatchNorm1d(40) if norm else torch.nn.LayerNorm(40)
        self.last = torch.nn.Linear(40, 40)
        self.last.weight = self.first.weight
        rng = torch.Generator().manual_seed(seed)
        for parameter in self.parameters():
            parameter.data = torch.randn(parameter.shape, generator=rng) / 4
        self.to(DEVICE)

    def forward(self, x: torch.Tensor, branch: bool = True) -> torch.Tensor:
        x = self.norm(self.first(x).tanh())
        return self.last(self.branch(x) if branch else x)


def groups_of(net: torch.nn.Module) -> list[dict]:
    decay = [parameter for parameter in net.parameters() if parameter.dim() > 1]
    others = [parameter for parameter in net.parameters() if parameter.dim() <= 1]
    return [{"params": decay, "weight_decay": 0.1}, {"params": others, "weight_decay": 0.0}]


def loss_of(net: torch.nn.Module, step: int, rank: int = 0, **options) -> torch.Tensor:
    x = torch.randn(8, 40, generator=torch.Generator().manual_seed(100 * step + rank)).to(DEVICE)
    return (net(x, **options) - x).square().mean()


def step_once(net: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int, rank: int = 0) -> None:
    optimizer.zero_grad()
    loss_of(net, step, rank).backward()
    optimizer.step()


def assert_close(net: torch.nn.Module, expected: torch.nn.Module) -> None:
    torch.testing.assert_close(net.state_dict(), expected.state_dict(), rtol=1e-4, atol=2e-5)


def assert_equal(net: torch.nn.Module, expected: torch.nn.Module) -> None:
    torch.testing.assert_close(net.state_dict(), expected.state_dict(), rtol=0, atol=0)


def servers_step(optimizer: DistributedOptimizer) -> int:
    """The highest version of any block."""
    with contextlib.closing(optimizer._participant.client.model(optimizer.model.name)) as reader:
        return max(reader.pull(consistency=LINEARIZABLE).versions)
