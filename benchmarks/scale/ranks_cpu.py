"""One server's CPU time per rank and step, with 1,024 ranks compared with 64.

Each rank stores tracked state and pushes one clipped block of 16 KiB per step. All ranks run in this process. The first
step is not measured, and the CPU time of the idle server is subtracted.
"""

from __future__ import annotations

import time
from typing import Any

from benchmarks.scale import _ranks
from paramserver.lab import usage

IDLE_S = 2.0


def measure(quick: bool) -> dict[str, Any]:
    few, many = (run(8, 2), run(70, 2)) if quick else (run(64, 64), run(1024, 8))
    return {"few": few, "many": many, "ratio": round(many["step_ms_per_rank"] / max(few["step_ms_per_rank"], 1e-3), 2)}


def run(ranks: int, steps: int) -> dict[str, Any]:
    with _ranks.cluster_of(1) as cluster:
        cluster.await_leaders([0])
        pid = cluster.servers[1].pid
        before_s = usage.cpu_s([pid])
        time.sleep(IDLE_S)
        idle = (usage.cpu_s([pid]) - before_s) / IDLE_S

        def busy_s() -> float:
            return usage.cpu_s([pid]) - idle * time.monotonic()

        started_s = busy_s()
        with _ranks.joined(cluster, ranks, 1) as models:
            marks = []
            for step in range(steps + 1):
                for future in _ranks.push(models, step, _ranks.gradients_of(step, ranks, 1)):
                    future.result()
                marks.append(busy_s())
            return {
                "ranks": ranks,
                "steps": steps,
                "step_ms_per_rank": round(1000 * (marks[-1] - marks[0]) / steps / ranks, 3),
                "join_and_first_step_ms_per_rank": round(1000 * (marks[0] - started_s) / ranks, 2),
                "threads": _ranks.threads_of(pid),
                "resident_mb": round(usage.resident_bytes(pid) / 1e6),
            }
