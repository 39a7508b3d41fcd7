"""The README's table of figures (`python -m tools.tables write`)."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence

from benchmarks.common.markdown import grid
from benchmarks.faults.peers.system import PAUSE_SERVER
from benchmarks.headline import figures

HEAD = ("Workload", "paramserver", "With TLS", "Redis", "torch RPC", "All-reduce")
TIE = 0.05
"""Values within this share of the best are shown as equally good."""
POINTS = {
    "lookup:16:100": "Lookups/s: 16 readers, 100 rows each",
    "lookup:16:1000": "Lookups/s: 16 readers, 1,000 rows each",
    "lookup:16:1": "Lookups/s: 16 readers, 1 row each",
    "lookup:256:100": "Lookups/s: 256 readers, 100 rows each",
    "rows:1:100": "Updates/s: 1 worker, 100 rows",
    "rows:16:100": "Updates/s: 16 workers, 100 rows each",
    "rows:64:100": "Updates/s: 64 workers, 100 rows each",
}


def cells(values: Mapping[str, float], columns: Sequence[str], best: Callable[[Iterable[float]], float]) -> list[str]:
    """Return a cell per column, with a dash if it was not measured. The best of several values are bold."""
    shown = {name: values[name] for name in columns if name in values}
    texts = {name: f"{value:,.0f}" for name, value in shown.items()}
    for name, value in shown.items():
        if len(shown) > 1 and math.isclose(value, best(shown.values()), rel_tol=TIE):
            texts[name] = f"**{texts[name]}**"
    return [texts.get(name, "-") for name in columns]


def headline() -> str:
    """Return the table, followed by the release that was measured."""
    rows = [
        [label, *cells(figures.per_second(point), ("ours", "tls", "redis", "rpc", ""), max)]
        for point, label in POINTS.items()
    ]
    dense = cells(figures.dense_mb_per_s(), ("paramserver", "", "redis", "torch-rpc", "gloo"), max)
    rows.append([f"MB/s: {figures.dense_workload()}", *dense])
    drilled = ("paramserver", "", "redis", "torch-rpc-checkpoint", "")
    rows.append(["Stall in ms: a server is killed", *cells(figures.stalls_ms(), drilled, min)])
    rows.append(["Stall in ms: a server freezes", *cells(figures.stalls_ms(PAUSE_SERVER), drilled, min)])
    legend = f"Bold marks the best within {TIE:.0%}, and a dash means not measured."
    return "\n".join([*grid(HEAD, rows), "", f"These are medians for {figures.build()}. {legend}"])
