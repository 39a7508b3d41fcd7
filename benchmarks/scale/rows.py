"""Trains a table of 100 million rows of 8 values on six servers, and kills a leader.

The table uses SGD and is full from the start. The weights are integers, so the last lookups are compared exactly.
This part needs about 20 GB of memory and 60 GB of disk space.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from typing import Any

import numpy as np

import paramserver
from paramserver.admin import sizing, status
from paramserver.lab import usage
from paramserver.lab.cluster import Cluster, ServerOptions

SERVERS, DIM, KEYS, STEPS, PAGE = 6, 8, 100_000, 20, 500_000
FLAGS = ("--heartbeat-ms=500", "--election-timeout-ms=5000", "--lease-ms=600000")


def initial(keys: Any) -> Any:
    return np.repeat((keys % 1000).astype(np.float32)[:, None], DIM, axis=1)


def measure(quick: bool) -> dict[str, Any]:
    rows = 5_000_000 if quick else 100_000_000
    table = paramserver.table(DIM, paramserver.sgd(1.0), max_rows=rows)
    rng, pushed = np.random.default_rng(0), []

    def pages() -> Iterator[tuple[Any, Any]]:
        for first in range(0, rows, PAGE):
            keys = np.arange(first, min(rows, first + PAGE))
            yield keys, initial(keys)

    def train() -> dict[str, float]:
        seconds = []
        for _ in range(STEPS):
            pushed.append(rng.integers(0, rows, KEYS))
            began = time.monotonic()
            model.tables.lookup({"ids": pushed[-1]})
            model.push(rows={"ids": (pushed[-1], np.ones((KEYS, DIM), np.float32))}).result()
            seconds.append(time.monotonic() - began)
        return {"median_step_s": round(statistics.median(seconds), 3), "longest_step_s": round(max(seconds), 2)}

    with (
        Cluster(SERVERS, options=ServerOptions(flags=FLAGS)) as cluster,
        paramserver.connect(cluster.endpoints, timeout=3600) as client,
    ):
        began = time.monotonic()
        model = client.model("rows", rank=0, tables={"ids": table}, initial_rows={"ids": pages})
        result: dict[str, Any] = {"rows": rows, "load_s": round(time.monotonic() - began), "before": train()}
        resident = max(usage.resident_bytes(server.pid) for server in cluster.servers.values())
        plan = sizing.estimate(sizing.Workload(tables=(table,), keys=KEYS), SERVERS, SERVERS)
        planned = plan.memory_bytes - plan.recovery_memory_bytes
        result |= {"resident_mb": round(resident / 1e6), "planned_mb": round(planned / 1e6)}
        cluster.kill(cluster.leader_of(1, 600))
        result["after_kill"] = train()
        keys, counts = np.unique(np.concatenate(pushed), return_counts=True)
        expected = initial(keys) - counts[:, None].astype(np.float32)
        result["exact"] = bool(np.array_equal(model.tables.lookup({"ids": keys})["ids"], expected))
        nodes = status.reached(cluster.statuses(timeout_s=60))
        stored = {group.group: group.tables[0].rows for node in nodes for group in node.groups if group.tables}
        return result | {"rows_stored": sum(stored.values())}
