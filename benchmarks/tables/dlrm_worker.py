"""One worker of `benchmarks.tables.dlrm`. It trains a recommender, and appends one line of JSON per step to a file."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch

import paramserver.torch
from benchmarks.common.gloo import exit_without_teardown
from paramserver.lab.cluster import wait_for

DIM, DENSE, RATE = 16, 13, 0.01


class Recommender(torch.nn.Module):
    def __init__(self, system: str, sizes: list[int]) -> None:
        super().__init__()
        self.names = [f"f{index}" for index in range(len(sizes))]
        if system in ("ddp", "modules"):
            kind = torch.nn.EmbeddingBag if system == "ddp" else paramserver.torch.EmbeddingBag
            self.sparse = torch.nn.ModuleList(kind(size, DIM, mode="sum", sparse=True) for size in sizes)
        else:
            import torchrec

            tables = [
                torchrec.EmbeddingBagConfig(size, DIM, name) for name, size in zip(self.names, sizes, strict=True)
            ]
            self.sparse = torchrec.EmbeddingBagCollection(tables, device=torch.device("meta"))
            if system != "torchrec":
                paramserver.torch.convert_collections(self, any_key=system == "any_key")
        linear, relu = torch.nn.Linear, torch.nn.ReLU
        self.bottom = torch.nn.Sequential(linear(DENSE, 256), relu(), linear(256, DIM), relu())
        self.top = torch.nn.Sequential(linear(DIM * (len(sizes) + 1), 256), relu(), linear(256, 1))

    def jagged(self, keys: torch.Tensor) -> Any:
        lengths = torch.ones(keys.numel(), dtype=torch.int32)
        return sys.modules["torchrec"].KeyedJaggedTensor(self.names, keys.flatten(), lengths=lengths)

    def forward(self, dense: torch.Tensor, keys: torch.Tensor) -> torch.Tensor:
        if isinstance(self.sparse, torch.nn.ModuleList):
            rows = torch.cat([bag(own[:, None]) for bag, own in zip(self.sparse, keys, strict=True)], 1)
        else:
            rows = self.sparse(self.jagged(keys)).values()
        return self.top(torch.cat([self.bottom(dense), rows], 1))


def distributed(system: str, net: Recommender) -> tuple[Any, Any]:
    """Return the module to call and its optimizer."""
    if system not in ("ddp", "torchrec"):
        adagrad = torch.optim.Adagrad(net.parameters(), RATE)
        return net, paramserver.torch.DistributedOptimizer(adagrad, net, name="dlrm")
    torch.distributed.init_process_group("gloo")
    if system == "ddp":
        return torch.nn.parallel.DistributedDataParallel(net), torch.optim.Adagrad(net.parameters(), RATE)
    from torch.distributed.optim import _apply_optimizer_in_backward
    from torchrec.distributed import DistributedModelParallel
    from torchrec.optim.optimizers import in_backward_optimizer_filter

    _apply_optimizer_in_backward(torch.optim.Adagrad, net.sparse.parameters(), {"lr": RATE})
    sharded = DistributedModelParallel(net, device=torch.device("cpu"))
    dense = [one for _, one in in_backward_optimizer_filter(sharded.named_parameters())]
    return sharded, torch.optim.Adagrad(dense, RATE)


def await_standbys(launcher_log: Path) -> None:
    """Wait during the warm-up until both standby processes are ready, because their imports take CPU time."""
    wait_for(lambda: launcher_log.read_text().count("has a standby") >= 2, "the standbys", 120)


def table_sizes(tables: int) -> list[int]:
    return np.geomspace(1e6, 10, tables).astype(int).tolist()


def train(directory: Path, system: str, tables: int, batch: int, steps: int) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    rank, sizes = int(os.environ["RANK"]), table_sizes(tables)
    log = directory / f"{rank}.jsonl"
    net, optimizer = distributed(system, Recommender(system, sizes))
    ours = isinstance(optimizer, paramserver.torch.DistributedOptimizer)

    def draw(step: int) -> torch.Tensor:
        return torch.from_numpy(np.random.default_rng([rank, step]).zipf(1.05, (tables, batch)) % np.c_[sizes])

    # The keys are drawn in advance, so that the time between two records is exactly one step.
    loader = torch.utils.data.DataLoader([draw(step) for step in range(steps + 1)], batch_size=None)
    if system == "prefetch":
        paramserver.torch.prefetch_rows(loader, net, net.jagged)
    with log.open("a", buffering=1) as file:
        for step, keys in zip(range(steps), loader, strict=False):
            optimizer.zero_grad()
            net(torch.randn(batch, DENSE), keys).square().mean().backward()
            optimizer.step()
            if ours and step == 1:
                await_standbys(directory / "log")
            file.write(json.dumps({"step": step, "time": time.monotonic()}) + "\n")
    if ours:
        optimizer.close()
    else:
        torch.distributed.barrier()
    exit_without_teardown()


if __name__ == "__main__":
    train(Path(sys.argv[1]), sys.argv[2], *map(int, sys.argv[3:]))
