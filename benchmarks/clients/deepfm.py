"""A DeepFM in PyTorch, whose embedding tables and dense layers the servers store."""

from __future__ import annotations

import inspect
from typing import Any

import numpy as np
import torch

import paramserver
import paramserver.torch
from benchmarks.clients.workload import DIM, FIELD_ROWS, FIELDS, RATE, Operation

HIDDEN = 256, 128
LIMIT: dict[str, Any] = {"max_rows": FIELD_ROWS}
"""A table has room for a quarter of the workload's keys, and drops the others."""
if "when_full" in inspect.signature(paramserver.table).parameters:  # The previous release always drops them.
    LIMIT["when_full"] = "drop"


class DeepFM(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.factors, self.weights = (
            torch.nn.ModuleList(paramserver.torch.Embedding(None, dim, **LIMIT) for _ in range(FIELDS))
            for dim in (DIM, 1)
        )
        first, second = HIDDEN
        self.deep = torch.nn.Sequential(
            torch.nn.Linear(FIELDS * DIM, first),
            torch.nn.ReLU(),
            torch.nn.Linear(first, second),
            torch.nn.ReLU(),
            torch.nn.Linear(second, 1),
        )

    def forward(self, keys: torch.Tensor) -> torch.Tensor:
        """Return one logit per key. Every field gets the same keys."""
        factors = torch.stack([table(keys) for table in self.factors], dim=1)
        linear = torch.cat([table(keys) for table in self.weights], dim=1).sum(dim=1)
        pairs = (factors.sum(dim=1).square() - factors.square().sum(dim=1)).sum(dim=1) / 2
        logits: torch.Tensor = linear + pairs + self.deep(factors.flatten(1)).squeeze(1)
        return logits


def worker(client: paramserver.Client, name: str, **place: Any) -> Operation:
    """Return a training step. `place` has the mode, the rank and the number of ranks."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    net = DeepFM()
    optimizer = paramserver.torch.DistributedOptimizer(
        paramserver.adagrad(RATE), net, name=name, servers=client, **place
    )

    def step(keys: np.ndarray, _: np.ndarray) -> None:
        batch = torch.from_numpy(keys)
        optimizer.zero_grad()
        torch.nn.functional.binary_cross_entropy_with_logits(net(batch), (batch % 2).float()).backward()
        optimizer.step()

    return step
