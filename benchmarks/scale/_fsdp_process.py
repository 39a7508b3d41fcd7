"""One process of the group that `fsdp_memory.py` measures. It prints its peak memory in MB."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import paramserver.torch
from benchmarks.common.gloo import exit_without_teardown
from benchmarks.push_pull.trees import peak_bytes

WIDTH, STEPS, TIMEOUT_S = 1000, 2, 600.0


def main(kind: str, model_mb: int, servers: str, directory: str) -> dict[str, int]:
    layers = [fully_shard(torch.nn.Linear(WIDTH, WIDTH, bias=False)) for _ in range(model_mb // 4)]
    net = fully_shard(torch.nn.Sequential(*layers))
    optimizer: torch.optim.Optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    if kind == "steps":
        optimizer = paramserver.torch.DistributedOptimizer(
            optimizer, net, name="model", servers=servers, max_grad_norm=1.0, timeout=TIMEOUT_S
        )
    elif kind == "rounds":
        paramserver.torch.DiLoCo(
            net, optimizer, name="model", servers=servers, sync_every=1, grace=60, timeout=TIMEOUT_S
        )
    for _ in range(STEPS):
        net(torch.ones(1, WIDTH)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    peaks = {"trained": peak_bytes(os.getpid()) // 10**6}
    if kind == "steps" and not dist.get_rank():
        with paramserver.connect(servers, timeout=TIMEOUT_S) as client:
            path = client.save("model", Path(directory) / "model.safetensors").path
            client.delete("model", force=True)
            client.load(path)
    dist.barrier()
    return peaks | {"loaded": peak_bytes(os.getpid()) // 10**6}


if __name__ == "__main__":
    work, (size, rank) = json.loads(sys.argv[1]), map(int, sys.argv[2:])
    dist.init_process_group("gloo", f"file://{work['directory']}/store", world_size=size, rank=rank)
    print("peaks", json.dumps(main(**work)), flush=True)
    exit_without_teardown()
