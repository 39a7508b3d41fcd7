"""The row for embedding tables, with the workload of `benchmarks.tables`."""

from __future__ import annotations

from typing import Any

from benchmarks.tables import speed

SYSTEMS = {speed.ASP: "paramserver, ASP", speed.OURS: "paramserver, BSP"}
WORKERS = 2


def throughput(quick: bool) -> dict[str, Any]:
    turns, steps = (1, 2) if quick else (5, 15)
    result = speed.measure(list(SYSTEMS), WORKERS, turns, steps)
    samples = {name: result[system]["million_rows_per_s"] for system, name in SYSTEMS.items()}
    return {"steps_per_turn": steps, "samples": samples}
