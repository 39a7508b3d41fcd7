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
    def __init__(self, system: str, sizes: list[int], filled: bool) -> None:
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
            self.sparse = torchrec.EmbeddingBagCollection(tables, device=torch.device("cpu" if filled else "meta"))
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


class Draws(torch.utils.data.Dataset):
    def __init__(self, keys_of: Any) -> None:
        self._keys_of = keys_of

    def __getitem__(self, step: int) -> torch.Tensor:
        return self._keys_of(step)


def distributed(system: str, net: Recommender) -> tuple[Any, Any]:
    """Return the module to call and its optimizer."""
    if system not in ("ddp", "torchrec"):
        adagrad = torch.optim.Adagrad(net.parameters(), RATE)
        return net, paramserver.torch.DistributedOptimizer(adagrad, net, name="dlrm")
    # A restarted job must not read the addresses that the previous attempt left in torchrun's store.
    store = torch.distributed.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    store = torch.distributed.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
    torch.distributed.init_process_group("gloo", store=store, rank=int(os.environ["RANK"]), world_size=2)
    if system == "ddp":
        return torch.nn.parallel.DistributedDataParallel(net), torch.optim.Adagrad(net.parameters(), RATE)
    from torch.distributed.optim import _apply_optimizer_in_backward
    from torchrec.distributed import DistributedModelParallel
    from torchrec.optim.optimizers import in_backward_optimizer_filter

    _apply_optimizer_in_backward(torch.optim.Adagrad, net.sparse.parameters(), {"lr": RATE})
    sharded = DistributedModelParallel(net, device=torch.device("cpu"))
    dense = [one for _, one in in_backward_optimizer_filter(sharded.named_parameters())]
    return sharded, torch.optim.Adagrad(dense, RATE)


def local_tensors(state: Any) -> list[torch.Tensor]:
    """Return this rank's tensors in a nested state dict."""
    if isinstance(state, dict):
        return [tensor for one in state.values() for tensor in local_tensors(one)]
    if hasattr(state, "local_shards"):
        return [shard.tensor.detach() for shard in state.local_shards()]
    return [state.detach()] if torch.is_tensor(state) else []


class Checkpoints:
    """Each TorchRec rank writes its own shards. A checkpoint counts once both ranks have synced their files."""

    def __init__(self, directory: Path, rank: int, net: Any, optimizer: Any) -> None:
        self._rank, self._latest = rank, directory / "latest"
        self._tensors = local_tensors(
            dict(enumerate(one.state_dict() for one in (net, net.fused_optimizer, optimizer)))
        )
        self.step, self._slot = json.loads(self._latest.read_text()) if self._latest.exists() else (0, 0)
        if self.step:
            for tensor, saved in zip(self._tensors, torch.load(self._path(), mmap=True), strict=True):
                tensor.copy_(saved)

    def _path(self) -> Path:
        return self._latest.with_name(f"shards-{self._rank}-{self._slot}")

    def save(self, step: int) -> None:
        self._slot ^= 1
        with self._path().open("wb") as file:
            torch.save(self._tensors, file)
            file.flush()
            os.fsync(file.fileno())
        torch.distributed.barrier()
        if self._rank == 0:
            (new := self._latest.with_suffix(".new")).write_text(json.dumps([step, self._slot]))
            new.replace(self._latest)


def await_standbys(launcher_log: Path) -> None:
    """Wait during the warm-up until both standby processes are ready, because their imports take CPU time."""
    wait_for(lambda: launcher_log.read_text().count("has a standby") >= 2, "the standbys", 120)


def train(directory: Path, system: str, tables: int, batch: int, steps: int, rows: int = 0, interval: int = 0) -> None:
    """With `rows`, the tables have that many rows in total, and all rows exist from the start."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    rank, spread = int(os.environ["RANK"]), np.geomspace(1e6, 10, tables)
    sizes = (spread * (rows / spread.sum() if rows else 1)).astype(int).tolist()
    log = directory / f"{rank}.jsonl"
    filled = bool(rows) and system != "torchrec" and rank == 0 and not log.exists()
    net, optimizer = distributed(system, Recommender(system, sizes, filled))
    ours = isinstance(optimizer, paramserver.torch.DistributedOptimizer)
    checkpoints = Checkpoints(directory, rank, net, optimizer) if interval else None
    first = optimizer.model.step if ours else checkpoints.step if checkpoints else 0

    def draw(step: int) -> torch.Tensor:
        return torch.from_numpy(np.random.default_rng([rank, step]).zipf(1.05, (tables, batch)) % np.c_[sizes])

    # Short runs draw their keys in advance, so that the time between two records is exactly one step.
    keys_of = draw if rows else [draw(step) for step in range(steps + 1)].__getitem__
    loader = torch.utils.data.DataLoader(Draws(keys_of), batch_size=None, sampler=range(first, steps + 1))
    if system == "prefetch":
        paramserver.torch.prefetch_rows(loader, net, net.jagged)
    with log.open("a", buffering=1) as file:
        for step, keys in zip(range(first, steps), loader, strict=False):
            optimizer.zero_grad()
            net(torch.randn(batch, DENSE), keys).square().mean().backward()
            optimizer.step()
            if ours and step == 1:
                await_standbys(directory / "log")
            began_s, save_s = time.monotonic(), 0.0
            if checkpoints and (step + 1) % interval == 0:
                checkpoints.save(step + 1)
                save_s = time.monotonic() - began_s
            file.write(
                json.dumps({"step": step, "time": time.monotonic(), "pid": os.getpid(), "save_s": save_s}) + "\n"
            )
    if ours:
        optimizer.close()
    else:
        torch.distributed.barrier()
    exit_without_teardown()


if __name__ == "__main__":
    train(Path(sys.argv[1]), sys.argv[2], *map(int, sys.argv[3:]))
