"""The training script: `python -m benchmarks.recipe.train DIRECTORY SETTINGS_JSON`.

Each rank appends one JSON line per step to `rankN.jsonl` in the directory, and writes a digest of its final weights.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from benchmarks.common.gloo import exit_without_teardown
from benchmarks.recipe import checkpoints, workload
from benchmarks.recipe.settings import ACCUMULATION, EMULATED_MB, MAX_GRAD_NORM, MODEL, Settings

Steps: TypeAlias = Iterator[tuple[int, float, float, dict[str, float]]]
"""The number, loss and gradient norm of each completed step, and further fields for its record."""


def accumulate(
    net: torch.nn.Module, batches: list[torch.Tensor], settings: Settings, no_sync: Any = contextlib.nullcontext
) -> float:
    total = 0.0
    for index, batch in enumerate(batches, start=1):
        with no_sync() if index < len(batches) else contextlib.nullcontext():
            loss = workload.loss(net, batch, settings) / len(batches)
            loss.backward()
        total += loss.item()
    return total


def with_schedules(net: torch.nn.Module, settings: Settings) -> list[Any]:
    """Return the optimizers followed by their schedulers, in the order in which they step."""
    optimizers = workload.optimizers(net, settings)
    return [*optimizers, *(workload.schedule(optimizer, settings) for optimizer in optimizers)]


def on_paramserver(net: torch.nn.Module, settings: Settings, rank: int, results: list[torch.nn.Module]) -> Steps:
    """Train with `DistributedOptimizer`. With `settings.average`, append the averaged model to `results`."""
    from paramserver.torch import DistributedOptimizer  # Imported here so that it does not slow DDP's restarts.

    loader = workload.loader(rank, settings)
    optimizers, store = workload.optimizers(net, settings), settings.network != "pretrained"
    inner = optimizers if len(optimizers) > 1 else optimizers[0]
    with DistributedOptimizer(inner, net, name=MODEL, max_grad_norm=MAX_GRAD_NORM, store_frozen=store) as optimizer:
        scheduler = workload.schedule(optimizer, settings)
        average = AveragedModel(net, multi_avg_fn=get_ema_multi_avg_fn(0.99)) if settings.average else None
        results += [] if average is None else [average]
        optimizer.track(scheduler=scheduler, loader=loader, average=average)
        batches = workload.batches(loader, optimizer.model.step)
        for step in optimizer.model.steps(settings.steps):
            optimizer.zero_grad()
            loss = accumulate(net, [next(batches) for _ in range(ACCUMULATION)], settings, optimizer.no_sync)
            optimizer.step()
            scheduler.step()
            if average is not None:
                average.update_parameters(net)
            yield step, loss, optimizer.grad_norm, {}


class DataParallel:
    """A plain DDP job. The process group must exist."""

    def __init__(self, net: torch.nn.Module, settings: Settings, rank: int) -> None:
        self.loader, self._settings = workload.loader(rank, settings), settings
        self._stepped = with_schedules(net, settings)
        # The emulated model is small, so DDP needs small buckets to overlap communication as it does with a large one.
        bucket_mb = EMULATED_MB / 12 if settings.network == "emulated" else None
        self._ddp = DistributedDataParallel(net, bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True)
        self.shared = {"net": self._ddp, **{str(index): one for index, one in enumerate(self._stepped)}}

    def step(self, batches: Iterator[torch.Tensor]) -> tuple[float, float]:
        self._ddp.zero_grad()
        loss = accumulate(self._ddp, [next(batches) for _ in range(ACCUMULATION)], self._settings, self._ddp.no_sync)
        norm = torch.nn.utils.clip_grad_norm_(self._ddp.parameters(), MAX_GRAD_NORM)
        for one in self._stepped:
            one.step()
        return loss, norm.item()


def on_ddp(net: torch.nn.Module, settings: Settings, rank: int, directory: Path) -> Steps:
    # A new store per restart keeps gloo from connecting to the addresses of dead workers.
    store = directory / f"store-{os.environ['TORCHELASTIC_RESTART_COUNT']}"
    dist.init_process_group("gloo", init_method=store.as_uri(), rank=rank, world_size=settings.workers)
    job = DataParallel(net, settings, rank)
    first = checkpoints.load(directory, job.shared, job.loader)
    batches = workload.batches(job.loader, first)
    for step in range(first, settings.steps):
        loss, norm = job.step(batches)
        start, saves = time.monotonic(), settings.interval and (step + 1) % settings.interval == 0
        if saves:
            checkpoints.save(directory, step + 1, job.shared, job.loader)
        yield step, loss, norm, {"save_s": time.monotonic() - start if saves else 0.0}


def with_run(net: torch.nn.Module, settings: Settings, rank: int) -> Steps:
    from paramserver.torch import Run

    dist.init_process_group("gloo")
    job = DataParallel(net, settings, rank)
    with Run(MODEL, loader=job.loader, every=settings.interval or None, **job.shared) as run:
        batches = workload.batches(job.loader, run.step)
        for step in run.steps(settings.steps):
            yield step, *job.step(batches), {}


def in_one_process(net: torch.nn.Module, settings: Settings) -> Steps:
    sources = [workload.batches(workload.loader(rank, settings), 0) for rank in range(settings.workers)]
    stepped = with_schedules(net, settings)
    for step in range(settings.steps):
        net.zero_grad()
        loss = accumulate(net, [next(source) for source in sources for _ in range(ACCUMULATION)], settings)
        norm = torch.nn.utils.clip_grad_norm_(net.parameters(), MAX_GRAD_NORM)
        for one in stepped:
            one.step()
        yield step, loss, norm.item(), {}


def main(directory: Path, settings: Settings) -> None:
    rank, parent = int(os.environ.get("RANK", "0")), os.getppid()
    net = workload.network(settings)
    torch.manual_seed(1 + rank)
    results = [net]
    if settings.system == "paramserver":
        steps = on_paramserver(net, settings, rank, results)
    elif settings.system == "run":
        steps = with_run(net, settings, rank)
    elif settings.system == "ddp":
        steps = on_ddp(net, settings, rank, directory)
    else:
        steps = in_one_process(net, settings)
    with (directory / f"rank{rank}.jsonl").open("a", buffering=1) as log:
        for step, loss, norm, fields in steps:
            record = {"step": step, "loss": loss, "norm": norm, "pid": os.getpid(), "time": time.monotonic()}
            log.write(json.dumps(record | {"save_s": 0.0} | fields) + "\n")
            if os.getppid() != parent:
                sys.exit("the launcher has exited")
    weights = b"".join(parameter.detach().numpy().tobytes() for one in results for parameter in one.parameters())
    (directory / f"rank{rank}.sha256").write_text(hashlib.sha256(weights).hexdigest())
    if dist.is_initialized():
        exit_without_teardown()


if __name__ == "__main__":
    main(Path(sys.argv[1]), Settings(**json.loads(sys.argv[2])))
