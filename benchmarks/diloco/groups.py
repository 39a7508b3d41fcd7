"""Compare DDP and FSDP2 groups with single workers: the resulting weights, and the bytes sent to the servers.

A TCP proxy in front of each server counts everything that any worker process sends, including protocol overhead.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import numpy as np

import paramserver
from benchmarks.diloco import environment
from benchmarks.diloco.size import Size
from benchmarks.diloco.thin import ThrottledCluster
from paramserver.worker.environment import GRPC, TRANSPORT

WORKERS, GROUP_SIZE, LOCAL_STEPS = 2, 2, 10
KINDS = ("single", "ddp", "fsdp")
WAIT_S = 240.0


def run(size: Size) -> dict[str, Any]:
    rows = []
    with ThrottledCluster() as cluster:
        cluster.await_leaders([0, 1])
        work = {
            "servers": cluster.endpoints,
            "directory": str(cluster.folder),
            "kinds": KINDS,
            "rounds": size.group_rounds,
            "local_steps": LOCAL_STEPS,
        }
        command = [str(environment.PYTHON), "-m", "benchmarks.diloco.groups_member", json.dumps(work)]
        variables = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", TRANSPORT: GRPC}
        processes = [
            cluster.start_child(f"process {rank}", [*command, str(rank)], variables)
            for rank in range(WORKERS * GROUP_SIZE)
        ]

        def sent_when(event: str) -> int:
            """Wait until all processes pause at `event`, let them continue, and return the bytes sent until then."""
            for process in processes:
                process.await_line(event, WAIT_S)
            sent = cluster.sent_bytes()
            (cluster.folder / event).touch()
            return sent

        for kind in KINDS:
            before = sent_when(f"{kind}-joined")
            sent = sent_when(f"{kind}-trained") - before
            rows.append({"kind": kind, "sent_bytes": round(sent / WORKERS / size.group_rounds)})
        with paramserver.connect(cluster.endpoints) as client:
            weights = {kind: paramserver.Subscriber(client, kind).pull() for kind in KINDS}
        with np.load(cluster.folder / "initial.npz") as initial:
            moved = largest_difference(weights["single"], initial)
    for row in rows:
        row["difference"] = largest_difference(weights["single"], weights[row["kind"]])
    print(rows, file=sys.stderr, flush=True)
    return {
        "peers": {"torch": environment.versions()["torch"]},
        "rounds": size.group_rounds,
        "local_steps": LOCAL_STEPS,
        "parameters": sum(one.size for one in weights["single"].values()),
        "moved": moved,
        "rows": rows,
    }


def largest_difference(weights: Any, others: Any) -> float:
    return max(float(np.abs(weights[name] - others[name]).max()) for name in weights)
