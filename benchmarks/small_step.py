"""The fixed cost of a step: a clipped 2 MB model compared with DDP, and the timeline of its step in every process.

    .venv-torch/bin/python -m benchmarks.small_step --out small_step.json

All processes share one monotonic clock. Each records when the functions in `EVENTS` return.
"""

from __future__ import annotations

import argparse
import json
import os
import pkgutil
import runpy
import signal
import sys
import time
from bisect import bisect
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.common import machine, results
from benchmarks.common.gloo import exit_without_teardown
from paramserver.lab.cluster import Cluster

TURNS, STEPS, WARM_UP = 5, 40, 5
VARIANTS: dict[str, dict[str, Any]] = {
    "DDP": {},
    "paramserver": {},
    "paramserver with `overlap=False`, which skips the gradient checks": {"overlap": False},
    "paramserver with three blocks in three groups": {"block_bytes": 640 << 10},
}
_TORCH, _SHARD = "paramserver.worker.adapters.pytorch", "paramserver.server.shard"
_WAL, _SEND = "paramserver.consensus.storage.wal.wal:Wal", "paramserver.server.lanes.outbox:StreamOutbox.written"
EVENTS = (
    ("worker", "main", "Forward and backward pass are done", "torch:Tensor.backward"),
    ("worker", "main", "Gradient is checked and copied", f"{_TORCH}.optimizer.server_update:ServerUpdate._submit"),
    ("worker", "main", "Gradient is sent", "paramserver.worker.push.rank_streams:RankStreams.submit"),
    ("leader", "lane reader", "Last gradient is received", "paramserver.server.lanes.pushes:PushLane._received"),
    ("leader", "sum", "Sum and norm are computed", f"{_SHARD}.leader.run_sum:RunSum.__call__"),
    ("leader", "event loop", "Entry is proposed", f"{_SHARD}.leader.leader:ShardLeader.propose"),
    ("leader", "log", "Entry is written", f"{_WAL}.write"),
    ("leader", "log", "Log is synced", f"{_WAL}.sync"),
    ("follower", "reader", "Entry is received", "paramserver.consensus.transport.messages._decode_entries"),
    ("follower", "log", "Entry is written", f"{_WAL}.write"),
    ("follower", "log", "Log is synced", f"{_WAL}.sync"),
    ("leader", "apply", "Entry is committed and applied", f"{_SHARD}.machine.machine:ShardMachine._update"),
    ("leader", "lane writer", "Weights are sent to both workers", _SEND),
    ("worker", "main", "Weights are received and verified", "paramserver.worker.push.engine:Engine._finish"),
    ("worker", "main", "Weights are in the module", f"{_TORCH}.optimizer.weights.transfer:WeightTransfer.copy_step"),
)
_times: dict[str, list[Any]] = {}


def _record(target: str) -> None:
    path, _, name = target.rpartition(".")
    owner, times = pkgutil.resolve_name(path), _times.setdefault(target, [])
    real = getattr(owner, name)

    def recorded(*arguments: Any, **named: Any) -> Any:
        result = real(*arguments, **named)
        times.append(time.monotonic())
        return result

    setattr(owner, name, recorded)


def _server(out: str) -> None:
    for target in {target for role, _, _, target in EVENTS if role != "worker"}:
        _record(target)
    signal.signal(signal.SIGUSR2, lambda *_: _save(out))
    runpy.run_module("paramserver", run_name="__main__")


def _save(out: str) -> None:
    Path(f"{out}.new").write_text(json.dumps(_times))
    Path(f"{out}.new").replace(out)


def _worker(out: str, rank: int, servers: str) -> None:
    import torch

    from paramserver.torch import DistributedOptimizer

    for target in {target for role, _, _, target in EVENTS if role == "worker"}:
        _record(target)
    torch.distributed.init_process_group("gloo", Path(out).with_name("store").as_uri(), rank=rank, world_size=2)
    systems = {}
    for number, (name, options) in enumerate(VARIANTS.items()):
        net = torch.nn.Sequential(*[torch.nn.Linear(128, 128) for _ in range(28)])
        optimizer = torch.optim.AdamW(net.parameters(), lr=1e-3)
        if name == "DDP":
            net = torch.nn.parallel.DistributedDataParallel(net)
        else:
            place = {"name": str(number), "servers": servers, "rank": rank, "ranks": 2}
            optimizer = DistributedOptimizer(optimizer, net, max_grad_norm=1.0, **place, **options)
        systems[name] = net, optimizer
    for name, (net, optimizer) in list(systems.items()) * TURNS:
        ends = []
        for _ in range(WARM_UP + STEPS):
            optimizer.zero_grad()
            net(torch.randn(4, 128)).square().mean().backward()
            if name == "DDP":
                torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
            optimizer.step()
            ends.append(time.monotonic())
        _times.setdefault(name, []).extend(pairwise(ends[WARM_UP - 1 :]))
    _save(out)
    torch.distributed.barrier()
    exit_without_teardown()


def _calling(call: str) -> list[str]:
    return [sys.executable, "-c", f"from benchmarks import small_step; small_step.{call}"]


class _Recorded(Cluster):
    def _server_command(self, node: int) -> list[str]:
        usual = super()._server_command(node)
        return _calling(f"_server('{self.folder}/{node}.json')") + usual[usual.index("server") :]


def measure() -> dict[str, Any]:
    with _Recorded() as cluster:
        calls = (f"_worker('{cluster.folder}/rank-{rank}.json', {rank}, '{cluster.endpoints}')" for rank in range(2))
        environment = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        for child in [cluster.start_child(f"rank {at}", _calling(call), environment) for at, call in enumerate(calls)]:
            if child.wait(600):
                raise SystemExit(child.output())
        for server in cluster.servers.values():
            os.kill(server.pid, signal.SIGUSR2)
        paths = [cluster.folder / f"{name}.json" for name in ("rank-0", *cluster.servers)]
        cluster.wait_for(lambda: all(map(Path.exists, paths)), "the servers' records")
        worker, *servers = (json.loads(path.read_text()) for path in paths)

    def offsets(times: list[float]) -> list[float]:
        """Return the time of the event's last occurrence in each step that has one."""
        times = [0.0, *sorted(times)]
        return [
            1e3 * at for began, ended in worker["paramserver"] if (at := times[bisect(times, ended) - 1] - began) > 0
        ]

    follower, _, leader = sorted(servers, key=lambda one: len(offsets(one[_SEND])))
    roles = {"worker": worker, "leader": leader, "follower": follower}
    steps = {name: [1e3 * (ended - began) for began, ended in worker[name]] for name in VARIANTS}
    return {
        "steps_ms": {name: [round(median(own), 1), round(max(own), 1)] for name, own in steps.items()},
        "timeline": sorted([round(median(offsets(roles[one[0]][one[3]])), 1), *one[:3]] for one in EVENTS),
    }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    file = parser.parse_args().out
    context = {"command": machine.command("small_step"), "machine": machine.machine(), "versions": machine.versions()}
    results.write(context | measure(), file)
