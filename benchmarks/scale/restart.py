"""Recovery after killing three servers that hold a 500 MB model with Adam, compared with reading their files.

The method is that of docs/benchmarks/recovery.md, without the backup.
"""

from __future__ import annotations

from typing import Any

import numpy as np

import paramserver
from benchmarks import recovery
from paramserver.lab.cluster import Cluster

STEPS = 3
"""Before each kill."""


def measure(quick: bool) -> dict[str, Any]:
    model_mb, kills = (2, 1) if quick else (500, 2)
    gradient = {"w": np.random.default_rng(1).standard_normal(model_mb * 250_000, np.float32)}
    found = []
    with Cluster() as cluster, paramserver.connect(cluster.endpoints, timeout=recovery.TIMEOUT_S) as client:
        model = client.model("large", gradient, optimizer=paramserver.adam(), ranks=1, rank=0, initial=gradient)
        weights = model.buffer()
        for _ in range(kills):
            for _ in range(STEPS):
                model.push_pull(gradient, out=weights).result()
            one = recovery.recover(cluster, model, weights)
            one["ratio"] = one["recovery_s"] / one["read_s"]
            found.append({name: round(value, 2) for name, value in one.items()})
    return {"model_mb": model_mb, "kills": found, "ratio_max": max(one["ratio"] for one in found)}
