"""The training script: `python -m benchmarks.recipe.train DIRECTORY SETTINGS_JSON`.

Each rank appends one JSON line per step to `rankN.jsonl` in the directory.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.common.gloo import exit_without_teardown
from benchmarks.recipe import workload
from benchmarks.recipe.settings import ACCUMULATION, MAX_GRAD_NORM, MODEL, Settings
from paramserver.torch import DistributedOptimizer, Run


def accumulate(net: torch.nn.Module, batches: Iterator[torch.Tensor], settings: Settings, no_sync: Any) -> None:
    for index in range(1, ACCUMULATION + 1):
        with no_sync() if index < ACCUMULATION else contextlib.nullcontext():
            (workload.loss(net, next(batches), settings) / ACCUMULATION).backward()


def on_paramserver(net: torch.nn.Module, settings: Settings, rank: int) -> Iterator[int]:
    loader = workload.loader(rank, settings)
    with DistributedOptimizer(workload.optimizer(net), net, name=MODEL, max_grad_norm=MAX_GRAD_NORM) as optimizer:
        scheduler = workload.schedule(optimizer, settings)
        optimizer.track(scheduler=scheduler, loader=loader)
        batches = workload.batches(loader, optimizer.model.step)
        for step in optimizer.model.steps(settings.steps):
            optimizer.zero_grad()
            accumulate(net, batches, settings, optimizer.no_sync)
            optimizer.step()
            scheduler.step()
            yield step


def with_run(net: torch.nn.Module, settings: Settings, rank: int) -> Iterator[int]:
    dist.init_process_group("gloo")
    loader, optimizer = workload.loader(rank, settings), workload.optimizer(net)
    scheduler = workload.schedule(optimizer, settings)
    ddp = DistributedDataParallel(net, gradient_as_bucket_view=True)
    every = settings.interval or None
    with Run(MODEL, net=ddp, optimizer=optimizer, scheduler=scheduler, loader=loader, every=every) as run:
        batches = workload.batches(loader, run.step)
        for step in run.steps(settings.steps):
            ddp.zero_grad()
            accumulate(ddp, batches, settings, ddp.no_sync)
            torch.nn.utils.clip_grad_norm_(ddp.parameters(), MAX_GRAD_NORM)
            optimizer.step()
            scheduler.step()
            yield step


def main(directory: Path, settings: Settings) -> None:
    rank, parent = int(os.environ["RANK"]), os.getppid()
    net = workload.network(settings)
    torch.manual_seed(1 + rank)
    train = with_run if settings.system == "run" else on_paramserver
    with (directory / f"rank{rank}.jsonl").open("a", buffering=1) as log:
        for step in train(net, settings, rank):
            log.write(json.dumps({"step": step, "time": time.monotonic()}) + "\n")
            if os.getppid() != parent:
                sys.exit("the launcher has exited")
    if dist.is_initialized():
        exit_without_teardown()


if __name__ == "__main__":
    main(Path(sys.argv[1]), Settings(**json.loads(sys.argv[2])))
