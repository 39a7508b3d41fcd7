"""Draws the chart of docs/benchmarks.md from the stored results.

python -m benchmarks.charts
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median
from typing import Any

from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from benchmarks.common.results import ROOT, stored
from benchmarks.faults.peers import report as peers
from benchmarks.faults.peers.system import KILL_SERVER
from benchmarks.push_pull import report as push_pull

OURS, OTHER = "#1f6fb2", "#9aa3ab"


def _figure(rows: int, columns: int, height: float, title: str, **options: Any) -> tuple[Figure, Any]:
    figure = Figure(figsize=(10, height), dpi=120, layout=ConstrainedLayoutEngine(h_pad=0.08, w_pad=0.1))
    figure.suptitle(title, fontweight="bold")
    panels = figure.subplots(rows, columns, squeeze=False, **options).ravel()
    for axes in panels:
        axes.spines[["top", "right"]].set_visible(False)
    return figure, panels


def _bars(axes: Any, values: Mapping[str, float], title: str, unit: str, digits: int = 0) -> None:
    colors = [OURS if name.startswith("paramserver") else OTHER for name in values]
    axes.bar_label(axes.barh(list(values), list(values.values()), color=colors), fmt=f"{{:,.{digits}f}}", padding=3)
    axes.invert_yaxis()
    axes.margins(x=0.18)
    axes.locator_params(axis="x", nbins=4)
    axes.set_title(title, fontsize="medium")
    axes.set_xlabel(unit, fontsize="small")


def overview() -> Figure:
    figure, panels = _figure(1, 2, 3.6, "paramserver compared with other systems, all on one machine")
    exchanges, drills, ours = stored("push_pull-figures"), stored("faults_peers"), stored("faults_ours")
    first = exchanges["rows"][0]
    rates = {push_pull.label(row): row["mb_per_s"] for row in exchanges["rows"] if row["workers"] == first["workers"]}
    title = "Push and pull: {model_mb} MB, {workers} workers".format(**first)
    _bars(panels[0], rates, f"{title} ({exchanges['versions']['paramserver']})", "MB/s (higher is better)")
    stalls = {
        name: median(run["stall_ms"] for run in runs)
        for name, runs in peers.grouped(KILL_SERVER, peers.episodes(drills, ours))
        if all(run["stall_ms"] is not None for run in runs)
    }
    title = f"Stall after a server is killed ({ours['versions']['paramserver']})"
    _bars(panels[1], stalls, title, "median, ms (lower is better)")
    return figure


if __name__ == "__main__":
    overview().savefig(ROOT / "docs/benchmarks/overview.png", metadata={"Software": None})
