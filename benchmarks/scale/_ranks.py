"""Many ranks of one model in this process, each with its own lease and push streams."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from paramserver.consensus.descriptors import raise_limit
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.numerics.types import Flat
from paramserver.worker.api.model.model import steps_of

BLOCK_BYTES = 16 << 10
CLIENTS = 8
TIMEOUT_S = 600.0
FLAGS = ("--heartbeat-ms", "200", "--election-timeout-ms", "3000", "--lease-ms", "600000", "--identity-percent", "100")
"""Long timeouts and no per-identity limit, because all ranks share this machine's cores and one client identity."""


def cluster_of(nodes: int) -> Cluster:
    raise_limit()
    return Cluster(nodes, options=ServerOptions(flags=FLAGS))


def open_model(client: paramserver.Client, name: str, blocks: int, ranks: int, rank: int) -> paramserver.Model:
    zeros = {"w": np.zeros(blocks * BLOCK_BYTES // 4, np.float32)}
    options: dict[str, Any] = {"reduction": paramserver.Reduction.SUM, "max_grad_norm": 1.0, "block_bytes": BLOCK_BYTES}
    return client.model(
        name, zeros, optimizer=paramserver.adamw(0.01), ranks=ranks, rank=rank, initial=zeros, **options
    )


@contextlib.contextmanager
def joined(cluster: Cluster, ranks: int, blocks: int) -> Iterator[list[paramserver.Model]]:
    """Open the model for every rank, and yield the handles in rank order. The ranks share CLIENTS sessions."""
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(CLIENTS) as threads:
        clients = [
            stack.enter_context(paramserver.connect(cluster.endpoints, timeout=TIMEOUT_S)) for _ in range(CLIENTS)
        ]

        def join(first: int) -> list[paramserver.Model]:
            return [open_model(clients[first], "many", blocks, ranks, rank) for rank in range(first, ranks, CLIENTS)]

        models = [model for some in threads.map(join, range(CLIENTS)) for model in some]
        yield sorted(models, key=lambda model: model.rank or 0)
        list(threads.map(lambda client: client.close(release=False), clients))


def gradients_of(step: int, ranks: int, blocks: int) -> Flat:
    return np.random.default_rng(step).standard_normal((ranks, blocks * BLOCK_BYTES // 4), np.float32)


def state_of(rank: int, step: int) -> bytes:
    return f"rank {rank} begins step {step}".encode()


def push(models: Sequence[paramserver.Model], step: int, gradients: Flat) -> list[paramserver.Future[Any]]:
    """Each rank stores its tracked state, and then begins a clipped step."""
    stored = [steps_of(model).put_record("state", state_of(rank, step), None) for rank, model in enumerate(models)]
    for future in stored:
        future.result()
    return [model.push_pull({"w": gradient}, step=step) for model, gradient in zip(models, gradients, strict=True)]


def threads_of(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/task").iterdir()))
