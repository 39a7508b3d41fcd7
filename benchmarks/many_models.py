"""Measure a cluster with many small models: memory, time to open after a failover, and calls that cover all models.

    python -m benchmarks.many_models --models 1000

Three servers run on loopback with fsync. Several threads of one client create 400-byte models through the public API.
Memory is the growth of each server's resident set since the first model. Failover time runs from kill -9 of the leader
of the metadata group (group 0) until an existing model is open. Idle CPU is the total for all three servers while there
are no requests.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

if __package__ in (None, ""):  # run as a file
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np

import paramserver
from benchmarks.common import machine, results
from benchmarks.failover import caught_up
from paramserver.admin import status
from paramserver.lab import usage
from paramserver.lab.cluster import Cluster
from paramserver.v1 import paramserver_pb2, paramserver_pb2_grpc

ELEMENTS = 100
THREADS = 24
TIMEOUT_S = 120.0
WARM_UP_MODELS = 8
"""The number of models created before the memory baseline is taken, so that one-time allocations are excluded."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", default=1000, type=int)
    parser.add_argument("--failovers", default=3, type=int)
    parser.add_argument("--idle-s", default=10.0, type=float, help="how long idle CPU is measured [10]")
    parser.add_argument(
        "--delete", default=True, action=argparse.BooleanOptionalAction, help="delete models at the end [yes]"
    )
    parser.add_argument("--out", metavar="FILE", help="write the JSON here too")
    options = parser.parse_args()
    results.write(
        {
            "benchmark": "many_models",
            "command": machine.command("many_models"),
            "machine": machine.machine(),
            "versions": machine.versions(),
            "replicas": 3,
            "durability": "fsync",
            "ratios": {},
            "models": options.models,
            "model_bytes": 4 * ELEMENTS,
            **measure(options.models, options.failovers, options.idle_s, delete=options.delete),
        },
        options.out,
    )


def measure(models: int, failovers: int, idle_s: float, *, delete: bool) -> dict[str, Any]:
    with Cluster() as cluster:
        cluster.await_leaders(range(4))
        with paramserver.connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
            create_models(client, range(WARM_UP_MODELS))
            before = resident_mb(cluster)
            created_s = timed(lambda: create_models(client, range(WARM_UP_MODELS, models)))
            grown = [now - then for now, then in zip(resident_mb(cluster), before, strict=True)]
            listed_s = timed(client.models)
            opened_s = statistics.median(timed(lambda n=n: reopen(client, n)) for n in range(5))
        idle = idle_cpu(cluster, idle_s)
        status_bytes, status_s = measure_status(cluster)
        opened_after_s, restarted_s = [], []
        for number in range(failovers):
            after, restarted = failover(cluster, number)
            opened_after_s.append(after)
            restarted_s.append(restarted)
        deleted_s = None
        if delete:
            with paramserver.connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
                deleted_s = round(
                    timed(lambda: run_in_threads(range(models), lambda n: client.delete(name(n), force=True))), 2
                )
    return {
        "memory_mb_a_server": round(max(grown), 1),
        "create_s": round(created_s, 2),
        "list_s": round(listed_s, 3),
        "open_s": round(opened_s, 3),
        "open_after_failover_s": round(statistics.median(opened_after_s), 3),
        "open_after_failover_s_worst": round(max(opened_after_s), 3),
        "restart_s": round(statistics.median(restarted_s), 2),
        "delete_s": deleted_s,
        "status_bytes": status_bytes,
        "status_s": round(status_s, 3),
        "idle_cpu_percent_of_a_core": round(100 * idle, 1),
    }


def name(number: int) -> str:
    return f"small-{number}"


def create_models(client: paramserver.Client, numbers: range) -> None:
    def create(number: int) -> None:
        client.model(
            name(number),
            {"w": (ELEMENTS,)},
            optimizer=paramserver.sgd(0.1),
            ranks=1,
            rank=0,
            initial={"w": np.zeros(ELEMENTS, np.float32)},
        ).close()

    run_in_threads(numbers, create)


def reopen(client: paramserver.Client, number: int) -> None:
    client.model(name(number), rank=0).close()


def failover(cluster: Cluster, number: int) -> tuple[float, float]:
    """Kill the leader. Return the seconds until an existing model opens, and the seconds that the restart takes."""
    with paramserver.connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
        reopen(client, 0)
        leader = cluster.leader_of(0)
        killed_s = cluster.kill(leader)
        reopen(client, number + 1)
        opened_s = time.monotonic() - killed_s
    restarted_s = timed(lambda: cluster.start_server(leader))
    # Otherwise, the next failover would wait for this node to replay its log.
    cluster.wait_for(lambda: caught_up(cluster, leader), f"node {leader} to catch up", TIMEOUT_S)
    return opened_s, restarted_s


def run_in_threads(numbers: range, work: Any) -> None:
    with ThreadPoolExecutor(THREADS) as threads:
        for _ in threads.map(work, numbers):
            pass


def timed(work: Any) -> float:
    began_s = time.monotonic()
    work()
    return time.monotonic() - began_s


def pids(cluster: Cluster) -> list[int]:
    return [server.pid for server in cluster.servers.values()]


def resident_mb(cluster: Cluster) -> list[float]:
    return [usage.resident_bytes(pid) / 1e6 for pid in pids(cluster)]


def idle_cpu(cluster: Cluster, seconds: float) -> float:
    """Return the number of cores that all idle servers use together."""
    before, began_s = usage.cpu_s(pids(cluster)), time.monotonic()
    time.sleep(seconds)
    return (usage.cpu_s(pids(cluster)) - before) / (time.monotonic() - began_s)


def measure_status(cluster: Cluster) -> tuple[int, float]:
    """Request each node's status. Return the size of the largest response and the time of the slowest."""
    sizes, durations = [], []
    for address in cluster.addresses.values():
        durations.append(timed(lambda address=address: sizes.append(status_size(address))))
    return max(sizes), max(durations)


def status_size(address: str) -> int:
    with status.open_channel(address) as channel:
        stub: Any = paramserver_pb2_grpc.AdminStub(channel)
        return int(stub.Status(paramserver_pb2.StatusRequest(), timeout=TIMEOUT_S).ByteSize())


if __name__ == "__main__":
    main()
