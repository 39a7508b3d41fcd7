"""One worker process. It responds to a number of steps with the seconds that they took.

    python -m benchmarks.steps.worker SYSTEM ADDRESS POINT RANK

Each system's library is imported only by its own function, because the systems run in different environments.
"""

from __future__ import annotations

import itertools
import math
import mmap
import os
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any, TypeAlias

import numpy as np

from benchmarks.common.drivers import orders, respond
from benchmarks.steps.points import MOMENTUM, RATE, Point, weight_after

TIMEOUT_S = 600
LOG_BYTES = 64 << 20
Steps: TypeAlias = Callable[[int], None]
"""Takes this many steps."""


def _checked(step: Callable[[], Any]) -> Steps:
    """Repeat a step that returns the weights, and check the last result."""
    done = 0

    def steps(count: int) -> None:
        nonlocal done
        for _ in range(count):
            weights = step()
        done += count
        if not math.isclose(weights[-1], weight_after(done), rel_tol=1e-3):
            raise AssertionError(f"after {done} steps, a weight is {weights[-1]} instead of {weight_after(done)}")

    return steps


def _ours(address: str, point: Point, rank: int) -> Steps:
    import paramserver

    client = paramserver.connect(address, timeout=TIMEOUT_S, transport="grpc" if point.workload == "grpc" else "auto")
    initial, gradient = {"w": np.zeros(point.values, np.float32)}, {"w": np.ones(point.values, np.float32)}
    optimizer = paramserver.momentum(RATE, MOMENTUM)
    model = client.model("steps", optimizer=optimizer, initial=initial, rank=rank, ranks=point.workers)
    return _checked(lambda: model.push_pull(gradient).result()["w"])


def _clipped(address: str, point: Point, rank: int) -> Steps:
    import torch

    from paramserver.torch import DistributedOptimizer

    net = torch.nn.Sequential(*[torch.nn.Linear(128, 128) for _ in range(28)])
    place: dict[str, Any] = {"name": "steps", "servers": address, "rank": rank, "ranks": point.workers}
    optimizer = DistributedOptimizer(torch.optim.AdamW(net.parameters()), net, max_grad_norm=1.0, **place)

    def steps(count: int) -> None:
        for _ in range(count):
            optimizer.zero_grad()
            net(torch.randn(4, 128)).square().mean().backward()
            optimizer.step()

    return steps


def _quickstart(address: str, point: Point, rank: int) -> Steps:
    jobs = itertools.count()

    def steps(count: int) -> None:
        flags = f"--servers {address} --rank {rank} --ranks {point.workers} --steps {count} --model-name j{next(jobs)}"
        subprocess.run([sys.executable, "-m", "paramserver", "worker", *flags.split()], capture_output=True, check=True)

    return steps


def _torch_rpc(address: str, point: Point, rank: int) -> Steps:
    import torch

    from benchmarks.peers.torch_rpc_node import Client

    client, gradient = Client(address, rank, rpc_timeout=TIMEOUT_S), torch.ones(point.values)
    return _checked(lambda: client.call_deferred("add_gradient", gradient))


def _gloo(address: str, point: Point, rank: int) -> Steps:
    import torch

    torch.distributed.init_process_group("gloo", init_method=address, rank=rank, world_size=point.workers)
    weights, gradient, bucket = torch.zeros(point.values), torch.ones(point.values), torch.empty(point.values)
    velocity = torch.zeros(point.values)

    def step() -> Any:
        """These are the operations of `torch.optim.SGD`, whose imports would double the start of each worker."""
        torch.distributed.all_reduce(bucket.copy_(gradient))
        velocity.mul_(MOMENTUM).add_(bucket.div_(point.workers))
        return weights.add_(velocity, alpha=-RATE)

    return _checked(step)


def _disk(directory: str, point: Point, rank: int) -> Steps:
    """Overwrite a file in a circle with direct I/O, as the log does with its recycled segments."""
    data = mmap.mmap(-1, -(-point.kib // 4) * 4096, flags=mmap.MAP_PRIVATE)
    data.madvise(mmap.MADV_HUGEPAGE)
    data.write(np.random.default_rng(rank).bytes(len(data)))
    descriptor = os.open(f"{directory}/log-{rank}", os.O_WRONLY | os.O_CREAT | os.O_DIRECT)
    offsets = range(0, LOG_BYTES, len(data))
    for offset in offsets:
        os.pwrite(descriptor, data, offset)
    circle = itertools.cycle(offsets)

    def steps(count: int) -> None:
        for offset in itertools.islice(circle, count):
            os.pwrite(descriptor, data, offset)
            os.fdatasync(descriptor)

    return steps


def main(system: str, address: str, point_name: str, rank: str) -> None:
    point = Point.parse(point_name)
    ours = {"clipped": _clipped, "quickstart": _quickstart}.get(point.workload, _ours)
    steps = {"ours": ours, "rpc": _torch_rpc, "gloo": _gloo, "disk": _disk}[system](address, point, int(rank))
    respond([])
    for count in orders():
        began_s = time.perf_counter()
        steps(count)
        respond([time.perf_counter() - began_s])


if __name__ == "__main__":
    main(*sys.argv[1:])
