"""The rows that compare step times: a changing learning rate, and clipping by the global norm."""

from __future__ import annotations

import contextlib
import re
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from benchmarks.recipe.settings import MAX_GRAD_NORM, SERVERS, WORKERS
from benchmarks.recipe.summary import rounded, summary
from paramserver.lab.cluster import Cluster

TENSORS = 16


def _compare(sides: dict[str, Callable[[], None]], rounds: int, block: int) -> dict[str, Any]:
    """Time two kinds of step in alternating blocks, and compare the first with the second. The first round is a
    warm-up. Each block starts with an untimed step, which absorbs the other side's background work."""
    times: dict[str, list[float]] = {name: [] for name in sides}
    for number in range(1 + rounds):
        for name in list(sides)[:: 1 if number % 2 else -1]:
            sides[name]()
            for _ in range(block if number else 1):
                start = time.perf_counter()
                sides[name]()
                if number:
                    times[name].append(1e3 * (time.perf_counter() - start))
    ours, baseline = (statistics.median(values) for values in times.values())
    return {
        "ratio": rounded(ours / baseline),
        "ratio_of_means": rounded(np.divide(*map(sum, times.values()))),
        "measurements": {f"ms per step, {name}": summary(values) for name, values in times.items()},
    }


def rate(quick: bool) -> dict[str, Any]:
    import torch  # Imported here because it is slow, and no other row needs it in this process.

    from paramserver.torch import DistributedOptimizer

    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
    inputs, labels = torch.randn(32, 64), torch.randint(10, (32,))
    adamw, block = torch.optim.AdamW(net.parameters()), 10
    with Cluster() as cluster, DistributedOptimizer(adamw, net, name="mlp", servers=cluster.endpoints) as optimizer:
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)

        def constant() -> None:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(net(inputs), labels).backward()
            optimizer.step()

        def scheduled() -> None:
            constant()
            scheduler.step()

        result = _compare({"new rate": scheduled, "constant rate": constant}, 2 if quick else 150, block)
    return result | {
        "workload": f"an MLP with 9,610 parameters, batches of 32, 1 worker, DistributedOptimizer with AdamW; "
        f"one model, alternating blocks of {block} steps",
        "settings": {
            "new rate": f"ExponentialLR after every step, included in the time; {SERVERS}",
            "constant rate": "no scheduler step; the same servers",
        },
    }


def _stepper(stack: contextlib.ExitStack, cluster: Cluster, size: int, limit: float | None) -> Callable[[], None]:
    """Open all ranks of a new model, and return a function that runs one step."""
    rng, ranks = np.random.default_rng(0), []
    initial = {f"w{index}": np.zeros(size // 4 // TENSORS, np.float32) for index in range(TENSORS)}
    options = {"optimizer": paramserver.adamw(1e-3), "param_groups": [], "max_grad_norm": limit, "initial": initial}
    for rank in range(WORKERS):
        client = stack.enter_context(paramserver.connect(cluster.endpoints, timeout=120))
        model = client.model("large", initial, ranks=WORKERS, rank=rank, **options)
        gradients = model.buffer()
        rng.standard_normal(dtype=np.float32, out=gradients.flat)
        ranks.append((model, gradients, model.pull()))

    def step() -> None:
        for future in [model.push_pull(gradients, out=weights) for model, gradients, weights in ranks]:
            future.result()
        assert limit is None or ranks[0][0].grad_norm > limit, "the step was not clipped"

    return step


def _peak_mb(cluster: Cluster) -> list[float]:
    statuses = [Path(f"/proc/{server.pid}/status").read_text() for server in cluster.servers.values()]
    return [int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) * 1024 / 1e6 for status in statuses]


def clipping(quick: bool) -> dict[str, Any]:
    megabytes, rounds, block = (2, 2, 2) if quick else (64, 6, 5)
    with contextlib.ExitStack() as stack:
        clipped, plain = stack.enter_context(Cluster()), stack.enter_context(Cluster())
        sides = {
            "max_grad_norm": _stepper(stack, clipped, megabytes * 10**6, MAX_GRAD_NORM),
            "no clipping": _stepper(stack, plain, megabytes * 10**6, None),
        }
        result = _compare(sides, rounds, block)
        peaks = dict(zip(sides, (_peak_mb(clipped), _peak_mb(plain)), strict=True))
    result["measurements"] |= {f"peak resident MB per server, {name}": summary(one) for name, one in peaks.items()}
    return result | {
        "extra_mb_per_server": rounded(np.subtract(*map(statistics.fmean, peaks.values()))),
        "workload": f"{megabytes} MB of float32 in {TENSORS} tensors, AdamW, {WORKERS} ranks in one process, NumPy "
        f"push_pull without computation; alternating blocks of {block} steps",
        "settings": {
            "max_grad_norm": f"max_grad_norm={MAX_GRAD_NORM:g}, which clips every step; {SERVERS}",
            "no clipping": "one parameter group, no max_grad_norm; a second cluster with the same flags",
        },
    }
