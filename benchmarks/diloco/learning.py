"""Compares the loss and traffic of DiLoCo rounds in fp32 and int8, of exchanging every step, and of a single worker."""

from __future__ import annotations

import sys
from typing import Any

from benchmarks.diloco.member import LOCAL_STEPS, WORKERS
from benchmarks.diloco.size import Size
from benchmarks.diloco.team import Team, pushed_bytes
from benchmarks.diloco.text_model import ELEMENTS, INNER_RATE
from paramserver.lab.cluster import Cluster

FLOAT_BYTES = 4
POINTS = 12
"""The number of points on each loss curve."""
HIGH_RATE = 5 * INNER_RATE
"""A higher learning rate, which helps only when exchanging every step. Omitting it would favor rounds unfairly."""
VARIANTS: dict[str, dict[str, Any]] = {
    "every_step": {"exchange": "steps"},
    "rounds": {},
    "rounds_int8": {"codec": "int8"},
}


def run(size: Size) -> dict[str, Any]:
    rows = []
    with Cluster() as cluster:
        cluster.await_leaders(range(len(cluster.addresses) + 1))
        for seed in range(size.seeds):
            row: dict[str, Any] = {"seed": seed}
            alone = Team(cluster, f"alone-{seed}", [0], seed=seed, steps=size.steps, exchange="alone")
            alone.begin()
            row["alone"] = {"loss": alone.workers[0].await_result()["loss"]}
            for variant, options in VARIANTS.items():
                row[variant] = train(cluster, f"{variant}-{seed}", seed, size.steps, options)
            rows.append(row)
            print({variant: row[variant]["loss"] for variant in ("alone", *VARIANTS)}, file=sys.stderr, flush=True)
        faster = {
            variant: train(cluster, f"{variant}-faster", 0, size.steps, {**VARIANTS[variant], "rate": HIGH_RATE})[
                "loss"
            ]
            for variant in ("every_step", "rounds")
        }
    return {
        "workers": WORKERS,
        "local_steps": LOCAL_STEPS,
        "steps": size.steps,
        "parameters": ELEMENTS,
        "rate": INNER_RATE,
        "rows": rows,
        "faster": {"rate": HIGH_RATE, **faster},
    }


def train(cluster: Cluster, name: str, seed: int, steps: int, options: dict[str, Any]) -> dict[str, Any]:
    """Train one variant, and return its final loss, its traffic and its curve of (step, loss) pairs.

    The traffic is the total of all workers. It counts values and quantization scales, but no protocol overhead.
    """
    every = max(LOCAL_STEPS, steps // POINTS // LOCAL_STEPS * LOCAL_STEPS)
    team = Team(cluster, name, seed=seed, steps=steps, report_every=every, **options)
    team.begin()
    ends = [worker.await_result() for worker in team.workers]
    digests = {one["digest"] for one in ends}
    if len(digests) != 1:
        raise RuntimeError(f"{name}: the workers ended with different weights")
    exchanges = steps if options.get("exchange") == "steps" else steps // LOCAL_STEPS
    fp32_bytes = ELEMENTS * FLOAT_BYTES * exchanges * WORKERS
    return {
        "loss": ends[0]["loss"],
        "pushed_bytes": fp32_bytes if exchanges == steps else pushed_bytes(cluster, name),
        "received_bytes": fp32_bytes,
        "curve": [[event["step"], event["loss"]] for event in team.workers[0].events("step")],
    }
