"""A small network, a loss and a plain PyTorch reference for the `DistributedOptimizer` tests.

The mock cluster always applies plain SGD with a learning rate of 0.5.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

import paramserver
from paramserver.torch import DistributedOptimizer
from paramserver.worker.api.client.client import Client
from tests.unit.worker.fake import LEARNING_RATE, FakeCluster
from tests.unit.worker.helpers import client_of

RATE = float(LEARNING_RATE)


def net_of(seed: int = 0) -> torch.nn.Sequential:
    """Return a network whose two layers are slightly larger than four and three blocks."""
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Tanh(), torch.nn.Linear(64, 48))


def optimizer_of(client: Client, net: torch.nn.Module, **options: Any) -> DistributedOptimizer:
    settings = {"name": "net", "servers": client, "block_bytes": 4096, **options}
    return DistributedOptimizer(paramserver.sgd(RATE), net.named_parameters(), **settings)


def loss_of(net: torch.nn.Module, seed: int) -> torch.Tensor:
    rng = torch.Generator().manual_seed(seed)
    return net(torch.randn(8, 64, generator=rng)).square().mean()


def plain(net: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(net.parameters(), lr=RATE)


def values(net: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {name: parameter.detach().clone() for name, parameter in net.named_parameters()}


def same(one: torch.nn.Module, other: torch.nn.Module) -> bool:
    theirs = dict(other.named_parameters())
    return all(torch.allclose(mine, theirs[name], rtol=1e-5, atol=1e-7) for name, mine in one.named_parameters())


def trained(steps: int, loop: Callable[[torch.nn.Module, torch.optim.Optimizer, int], None], **options: Any) -> bool:
    """Run `loop` with our optimizer and with plain SGD. Return whether the final weights match."""
    mine, theirs = net_of(), net_of()
    with client_of(FakeCluster()) as client, optimizer_of(client, mine, **options) as optimizer:
        other = plain(theirs)
        for step in range(steps):
            loop(mine, optimizer, step)
            loop(theirs, other, step)
        assert optimizer.model.step == steps
    return same(mine, theirs)


def standard_step(net: torch.nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    """Take one standard training step."""
    optimizer.zero_grad()
    loss_of(net, step).backward()
    optimizer.step()
