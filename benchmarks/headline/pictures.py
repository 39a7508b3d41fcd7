"""Draws the chart of the benchmarks, and the screenshot of the chaos report, from the stored results."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.image import imread
from matplotlib.layout_engine import ConstrainedLayoutEngine

from benchmarks.common.markdown import disturbance
from benchmarks.common.results import ROOT, stored
from benchmarks.faults.peers.system import PAUSE_SERVER
from benchmarks.headline import figures
from benchmarks.peers import isolation
from benchmarks.peers.environment import Unavailable
from benchmarks.steps import report as steps
from paramserver.lab.chaos.report.write import write
from paramserver.lab.chaos.result import from_json

OURS, OTHER = "#1f6fb2", "#9aa3ab"
LABELS = figures.SYSTEMS | {"gloo": "All-reduce (gloo)"}
FAILOVER = {
    "paramserver": "paramserver",
    "frozen": "paramserver, frozen server",
    "ray-restarts-checkpoint": "Ray (from a checkpoint)",
    "pysyncobj": "PySyncObj",
    "etcd": "etcd (1 s timeout)",
    "torch-rpc-checkpoint": "torch RPC (from a checkpoint)",
    "redis": "Redis Sentinel (5 s timeout)",
}
SCREEN_WIDTH, SCREEN_HEIGHT, DPI = 1440, 828, 100


def _bars(axes: Axes, values: Mapping[str, float], labels: Mapping[str, str], title: str, unit: str) -> None:
    shown = {label: values[name] for name, label in labels.items() if name in values}
    colors = [OURS if label.startswith("paramserver") else OTHER for label in shown]
    bars = axes.barh(list(shown), list(shown.values()), color=colors, height=0.7)
    axes.bar_label(bars, fmt=steps.rounded, padding=3)
    axes.invert_yaxis()
    axes.margins(x=0.2)
    axes.set_xticks([])
    axes.tick_params(left=False)
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    axes.set_title(title, fontsize="medium", fontweight="bold", loc="left")
    axes.set_xlabel(unit, loc="left", color="#555555")


def overview() -> Figure:
    """Return the chart of synchronous steps, readers, asynchronous workers and failover."""
    figure = Figure(figsize=(13, 5.5), dpi=110, layout=ConstrainedLayoutEngine(h_pad=0.1, w_pad=0.1, hspace=0.06))
    figure.suptitle(f"{figures.build()}.{disturbance(map(stored, figures.RESULTS)).replace('*', '')}", wrap=True)
    sizes, (readers, workers, failover) = figure.subplots(2, 3, height_ratios=(4, 6))
    step_ms, rates = figures.step_ms(), figures.per_second()
    for axes, point in zip(sizes, figures.SIZES, strict=True):
        _bars(axes, step_ms[point], LABELS, f"A step of {steps.label(point)}", "Milliseconds (lower is better)")
    _bars(readers, rates["lookup:16:100"], LABELS, "16 readers, 100 rows each", "Lookups per second (higher is better)")
    _bars(workers, rates["rows:16:100"], LABELS, "16 workers, 100 rows each", "Updates per second (higher is better)")
    stalls = figures.stalls_ms() | {"frozen": figures.stalls_ms(PAUSE_SERVER)["paramserver"]}
    _bars(failover, stalls, FAILOVER, "A server is killed", "Stall in ms (lower is better)")
    return figure


def _browser() -> list[str]:
    """Return the command of a headless browser without a network. Raises `Unavailable` if there is none."""
    program = shutil.which("chromium")
    if program is None:
        raise Unavailable("apt-get install --no-install-recommends chromium")
    # Chromium's sandbox does not start as root, and the browser opens only our own page.
    return [*isolation.prefix(), program, "--headless", "--no-sandbox", "--hide-scrollbars"]


def chaos_report() -> Figure:
    """Return the first screen of the stored failover run's HTML report, labelled with the release."""
    result = stored("faults_ours")
    with tempfile.TemporaryDirectory() as directory:
        html, screenshot = Path(directory, "chaos.html"), Path(directory, "chaos.png")
        write(from_json(result), html)
        flags = [f"--user-data-dir={directory}", f"--window-size={SCREEN_WIDTH},{SCREEN_HEIGHT}"]
        subprocess.run([*_browser(), *flags, f"--screenshot={screenshot}", html], capture_output=True, check=True)
        figure = Figure(figsize=(SCREEN_WIDTH / DPI, SCREEN_HEIGHT / DPI), dpi=DPI)
        figure.figimage(imread(screenshot))
    figure.text(0.98, 0.95, f"paramserver {result['versions']['paramserver']}", ha="right", size="large")
    return figure


PICTURES = {
    "docs/benchmarks/overview.png": (overview, figures.RESULTS),
    "docs/chaos-report.png": (chaos_report, ("faults_ours",)),
}
"""For each file, the function that draws it and the results that it shows."""


def stamp(path: str) -> str:
    """Return a digest of the results behind a picture. The picture stores it, so a test can detect a stale one."""
    _, results = PICTURES[path]
    return hashlib.sha256(repr([stored(name) for name in results]).encode()).hexdigest()


def draw() -> None:
    """Rewrite all pictures. Raises `Unavailable` at the screenshot, which comes last, if there is no browser."""
    for path, (figure, _) in PICTURES.items():
        figure().savefig(ROOT / path, metadata={"Software": None, "Source": stamp(path)})
