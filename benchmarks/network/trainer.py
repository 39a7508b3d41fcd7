"""One worker of the whole-step benchmark: AdamW or Muon with clipping, with DDP or paramserver."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import torch

from benchmarks.network.emulated import emulated_net

MAX_NORM = 1.0
MUON_ROWS = 4
"""Muon's arithmetic grows with the shorter side of a matrix. Few rows keep it from using up the shared CPU."""


def commands(
    rank: int, ranks: int, model_bytes: int, compute_s: float, store: str, servers: list[str], muon: bool = False
) -> dict[str, Callable[..., Any]]:
    """Return the commands for `node.py`. `ddp` and `ours` each start a run from the same weights."""
    torch.set_num_threads(1)
    run: dict[str, Any] = {}

    def build(**adamw: Any) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
        net = emulated_net(model_bytes, compute_s, (MUON_ROWS, -1) if muon else (-1,))
        return net, torch.optim.Muon(net.parameters()) if muon else torch.optim.AdamW(net.parameters(), 1e-3, **adamw)

    def ddp(bucket_mb: float) -> None:
        if not torch.distributed.is_initialized():
            torch.distributed.init_process_group("gloo", f"file://{store}", rank=rank, world_size=ranks)
        net, optimizer = build(fused=True)
        wrapped = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True)
        run.setdefault("kept", []).append(wrapped)  # Freeing a DDP module can deadlock with gloo's threads.
        run.update(net=wrapped, optimizer=optimizer, clips=True)

    def ours(name: str, local_update: bool) -> None:
        from paramserver.torch import DistributedOptimizer

        net, inner = build()
        options: dict[str, Any] = {"name": name, "servers": servers, "rank": rank, "ranks": ranks}
        optimizer = DistributedOptimizer(inner, net, max_grad_norm=MAX_NORM, local_update=local_update, **options)
        run.update(net=net, optimizer=optimizer, clips=False)

    def train(steps: int) -> list[float]:
        """Train, and return the time at which each step ended. All hosts share one clock."""
        net, optimizer, ends = run["net"], run["optimizer"], []
        for _ in range(steps):
            if not run["clips"]:
                optimizer.begin_step()  # as `model.steps` does
            optimizer.zero_grad()
            (net(torch.zeros(1)) * (1 + rank)).sum().backward()
            if run["clips"]:
                torch.nn.utils.clip_grad_norm_(net.parameters(), MAX_NORM)
            optimizer.step()
            ends.append(time.monotonic())
        return ends

    def finish() -> list[float]:
        """End the run, and return a sample of its weights."""
        if not run["clips"]:
            run["optimizer"].close()
        return [
            value
            for parameter in run["net"].parameters()
            for value in parameter.detach().view(-1)[:: parameter.numel() // 8].tolist()
        ]

    return {"ddp": ddp, "ours": ours, "train": train, "finish": finish}
