"""One of the four processes of the part `groups`. Its arguments are the work as JSON and its rank."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import paramserver.torch
from benchmarks.common.gloo import exit_without_teardown
from benchmarks.diloco.events import await_file
from benchmarks.diloco.groups import GROUP_SIZE, WORKERS
from benchmarks.diloco.torch_model import BATCH, CONTEXT, characters, network

INNER_RATE = 0.1


def train(work: dict[str, Any], kind: str, mesh: DeviceMesh) -> None:
    def pause(event: str) -> None:
        print(f"{kind}-{event}", flush=True)
        await_file(str(Path(work["directory"], f"{kind}-{event}")))

    worker, rank = divmod(dist.get_rank(), GROUP_SIZE)
    if kind == "single" and rank > 0:
        pause("joined")
        pause("trained")
        return
    torch.manual_seed(0)
    net = network()
    if kind == "ddp":
        net = DistributedDataParallel(net, process_group=mesh.get_group())
    elif kind == "fsdp":
        fully_shard(net, mesh=mesh)
    elif worker == 0:
        np.savez(Path(work["directory"], "initial.npz"), **net.state_dict())
    inner = torch.optim.SGD(net.parameters(), lr=INNER_RATE)
    windows, rng = characters().unfold(0, CONTEXT + 1, 1), torch.Generator().manual_seed(worker)
    options = {"servers": work["servers"], "sync_every": work["local_steps"], "codec": "fp32", "min_workers": WORKERS}
    with paramserver.torch.DiLoCo(net, inner, name=kind, **options) as diloco:
        pause("joined")
        for _ in diloco.steps(rounds=work["rounds"]):
            batch = windows[torch.randint(len(windows), (BATCH,), generator=rng)]
            if kind != "single":
                batch = batch.chunk(GROUP_SIZE)[rank]
            torch.nn.functional.cross_entropy(net(batch[:, :-1]), batch[:, -1]).backward()
            inner.step()
            inner.zero_grad()
    pause("trained")


def main() -> None:
    work, rank = json.loads(sys.argv[1]), int(sys.argv[2])
    dist.init_process_group("gloo", f"file://{work['directory']}/store", world_size=WORKERS * GROUP_SIZE, rank=rank)
    mesh = init_device_mesh("cpu", (WORKERS, GROUP_SIZE), mesh_dim_names=("worker", "process"))["process"]
    for kind in work["kinds"]:
        train(work, kind, mesh)
    exit_without_teardown()


if __name__ == "__main__":
    main()
