"""Draws the charts of docs/benchmarks from the stored results.

python -m benchmarks.charts
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from statistics import median
from typing import Any

from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from benchmarks.commit import report as commits
from benchmarks.common.results import ROOT, stored
from benchmarks.faults import report as faults
from benchmarks.network import report as links
from benchmarks.network import sizing
from benchmarks.recipe import failures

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
    axes.set_title(title, fontsize="medium")
    axes.set_xlabel(unit, fontsize="small")


def overview() -> Figure:
    goodput = stored("recipe")["rows"]["goodput"]
    figure, panels = _figure(2, 2, 5.9, "Training through the servers (3 replicas, fsync) compared with PyTorch DDP")
    names = {system: system.replace(" every", "\nevery") for system in goodput["recovery"]}
    phases = {"no faults": "Training without faults", "with kills": "Training, a worker killed every 30 s"}
    for axes, (phase, title) in zip(panels, phases.items(), strict=False):
        best = goodput["comparison"][phase]
        ddp = f"DDP, checkpoint\nevery {best['interval']} steps" + "\n(calculated)" * best["calculated"]
        rates = {"paramserver": best["paramserver"], ddp: best["ddp"]}
        _bars(axes, rates, title, "mean useful steps per minute (higher is better)")
    panels[1].set_xlim(panels[0].get_xlim())
    stalls = {name: goodput["recovery"][system]["longest_stall_s"] for system, name in names.items()}
    _bars(panels[2], stalls, "Longest stall after a worker is killed", "seconds (lower is better)", 2)
    steps: dict[str, float] = {}
    for row in stored("push_pull-figures")["rows"]:
        name = {("paramserver", 3): "paramserver", ("gloo", 1): "gloo all-reduce"}.get((row["system"], row["replicas"]))
        if name and (row["model_mb"], row["codec"]) == (64, "fp32") and row["workers"] > 1:
            steps.setdefault(f"{name}\n{row['workers']} workers", row["step_ms"]["p50"])
    _bars(panels[3], steps, "Exchanging 64 MB, no computation", "median ms per step (lower is better)")
    kills = goodput["measurements"]["useful steps per minute, with kills, paramserver"]["samples"]
    figure.supxlabel(
        f"Training: a two-layer GPT-2, 2 workers, {kills} kills. All processes share {goodput['machine']['cores']} CPU "
        "cores; there is no GPU and no network.",
        fontsize="small",
    )
    return figure


def break_even() -> Figure:
    rows = stored("recipe")["rows"]
    titles = {"goodput": "Small GPT-2, 2 workers on one machine", "hosts": "Emulated accelerator, 4 hosts"}
    figure, panels = _figure(1, len(titles), 4.0, "Speed through the servers, by the time between failures")
    for axes, (name, title) in zip(panels, titles.items(), strict=True):
        axes.set_title(title, fontsize="medium")
        axes.set(xscale="log", xlabel="seconds between failures", ylabel="useful steps per minute")
        periods, row = failures.PERIODS_S, rows.get(name, {})
        axes.set_xlim(periods[0], periods[-1])
        if "costs" not in row:
            axes.text(0.5, 0.5, "not measured yet", ha="center", transform=axes.transAxes)
            continue
        costs = row["costs"]
        ours = [failures.ours(costs["paramserver"], period) for period in periods]
        axes.plot(periods, ours, "--", color=OURS, label="paramserver, calculated")
        theirs = [failures.ddp(costs["DDP"], period)[0] for period in periods]
        axes.plot(periods, theirs, "--", color=OTHER, label="DDP at its best interval, calculated")
        for system, color in zip(row["recovery"], (OURS, OTHER), strict=True):
            rate = row["measurements"][f"useful steps per minute, with kills, {system}"]["mean"]
            axes.plot(30, rate, "o", color=color, label=f"{system}, measured")
        if (seconds := failures.break_even_s(costs)) in periods:
            axes.axvline(seconds, color="black", linewidth=0.8, label=f"break-even, calculated ({seconds:.0f} s)")
        axes.set_ylim(bottom=0)
        axes.legend(loc="lower right", fontsize="small")
    return figure


def failover() -> Figure:
    figure, (axes,) = _figure(1, 1, 4.2, "Stalls of training through the servers when a leader is lost or changes")
    result = faults.series()
    for at, one in enumerate(result):
        first = at == 0
        axes.scatter(one.stalls_ms, [at] * len(one.stalls_ms), color=OURS, alpha=0.4, label="one fault" * first)
        axes.scatter(median(one.stalls_ms), at, color="black", marker="|", s=300, label="median" * first)
        axes.annotate(f"{max(one.stalls_ms):,.0f}", (max(one.stalls_ms), at), (7, -3), textcoords="offset points")
    axes.set_yticks(range(len(result)), [f"{one.fault} ({one.workload})" for one in result])
    axes.invert_yaxis()
    axes.margins(0.07)
    axes.set_xlabel("stall, ms")
    axes.legend(loc="lower right", labelspacing=1, borderpad=1)
    return figure


def commit() -> Figure:
    pairs = commits.unary_pairs(stored("commit")["rows"])
    figure, panels = _figure(1, len(pairs), 2.2, "One gRPC call per commit: 3 nodes, fsync")
    for axes, pair in zip(panels, pairs, strict=True):
        title = "{bytes:,} bytes, {in_flight} in flight".format(**pair[0])
        _bars(axes, {row["system"]: row["ops_per_s"] for row in pair}, title, "commits per second")
    return figure


def network() -> Figure:
    result = stored("network")
    figure, (axes,) = _figure(1, 1, 4.4, "Step time on rate-limited links: 4 workers, 3 replicas, fsync")
    ours = {row["servers"]: links.transfers(row) for row in links.find(result, links.OURS, 4)}
    axes.plot(list(ours), list(ours.values()), "o", color=OURS, markersize=8, label="paramserver, measured")
    blank = {"color": "white", "pad": 0}
    for point in ours.items():
        axes.annotate(f"{point[1]:.2f}", point, (8, 1), textcoords="offset points", color=OURS, bbox=blank)
    gloo = links.transfers(links.find(result, links.GLOO, 4)[0])
    axes.axhline(gloo, color="black", label=f"gloo all-reduce ({gloo:.2f})")
    counts = range(min(ours), max(ours) + 1)
    first = links.find(result, links.OURS, 4)[0]
    blocks = (first["model_mb"] << 20) / first["block_bytes"]
    axes.plot(counts, [sizing.expected(4, one, blocks) for one in counts], ":", color=OURS, label="sizing formula")
    axes.plot(counts, [sizing.limit(4, count) for count in counts], "--", color=OTHER, label="limit")
    axes.set(xlabel="servers", ylabel="model transfers per step (lower is better)", xticks=counts)
    axes.set_ylim(0, 1.12 * max(ours.values()))
    axes.legend(loc="lower left")
    return figure


CHARTS: tuple[Callable[[], Figure], ...] = (overview, break_even, failover, commit, network)

if __name__ == "__main__":
    for draw in CHARTS:
        draw().savefig(ROOT / f"docs/benchmarks/{draw.__name__}.png", metadata={"Software": None})
