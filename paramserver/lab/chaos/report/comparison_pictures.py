"""Draws the charts of a comparison, under the same rules as `pictures`. Import it only when charts are drawn."""

from __future__ import annotations

import math
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from paramserver.common.listing import shortened
from paramserver.lab.chaos.compare import cost, measures
from paramserver.lab.chaos.compare.cost import Assumptions
from paramserver.lab.chaos.compare.intervals import estimate
from paramserver.lab.chaos.compare.settings import Comparison, Setting
from paramserver.lab.chaos.report.comparison import COST, STALLS
from paramserver.lab.chaos.report.look import COLOURS
from paramserver.lab.chaos.report.page import Picture
from paramserver.lab.chaos.report.pictures import SETTINGS, svg
from paramserver.text import escape

WIDTH = 9.0
COLUMNS = 2
NAME_MAX = 70
INK = "#1d2430"
SETTING_COLOURS = ("#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00")
"""Okabe and Ito's palette, whose colors readers with a color vision deficiency can tell apart."""
MARKERS = "osD^v"


def drawn(comparison: Comparison, assumed: Assumptions) -> dict[str, Picture]:
    """Return the charts for which the runs have data, by their file names."""
    costs = {one: cost.replicated(comparison, one, assumed) for one in comparison.settings}
    complete = {one: own for one, own in costs.items() if own and own.step_share is not None}
    with mpl.rc_context(SETTINGS):
        found = {STALLS: stalls(comparison)} if measures.kinds(comparison) else {}
        return found | ({COST: lost_time(comparison, complete, assumed)} if complete else {})


def _label(setting: Setting) -> str:
    return escape(shortened(setting.name, NAME_MAX), None)


def _look(comparison: Comparison, setting: Setting) -> dict[str, Any]:
    at = comparison.settings.index(setting)
    return {"color": SETTING_COLOURS[at % len(SETTING_COLOURS)], "marker": MARKERS[at % len(MARKERS)], "mew": 0}


def stalls(comparison: Comparison) -> Picture:
    kinds, count = measures.kinds(comparison), len(comparison.settings)
    columns = min(COLUMNS, len(kinds))
    rows = math.ceil(len(kinds) / columns)
    figure = Figure(figsize=(WIDTH, rows * (0.33 * count + 0.75) + 0.3), layout="constrained")
    panels = list(figure.subplots(rows, columns, squeeze=False, sharey=True).flat)
    for axes, kind in zip(panels, kinds, strict=False):
        for row, setting in enumerate(comparison.settings):
            _distribution(axes, row, setting, kind, _look(comparison, setting))
        axes.set_title(escape(kind), loc="left", fontweight="bold", fontsize=9)
        axes.set_yticks(range(count), map(_label, comparison.settings))
        axes.set(xlim=(0, 1.04 * max(1.0, axes.dataLim.x1)), ylim=(count - 0.4, -0.6), xlabel="stall of training, ms")
        axes.tick_params(axis="y", length=0)
        axes.grid(axis="x", alpha=0.3, lw=0.5)
    for axes in panels[len(kinds) :]:
        axes.set_visible(False)
    panels[0].plot([], [], "o", color="#9aa5b1", ms=4.5, mew=0, label="one fault")
    panels[0].plot([], [], "|", color=INK, ms=9, mew=2, label="median")
    if any(axes.collections for axes in panels):
        panels[0].plot([], [], color=INK, lw=1.2, label="95% confidence interval of the median")
    figure.legend(loc="outside upper right", ncols=3, frameon=False, fontsize=8)
    says = "Each kind of fault has its own scale. Invalid faults are left out."
    return Picture("How long training stalled", says, svg(figure))


def _distribution(axes: Any, row: int, setting: Setting, kind: str, look: dict[str, Any]) -> None:
    samples = [one for run in setting.runs.values() for one in measures.stall_samples(run, kind)]
    # Spread the dots deterministically, above the interval.
    heights = [row - 0.26 + (turn * 7) % 11 / 10 * 0.26 for turn in range(len(samples))]
    axes.plot(samples, heights, ls="", ms=4.5, alpha=0.8, **look)
    if found := estimate(measures.stalls(setting, kind).values()):
        axes.plot(found.median, row + 0.2, "|", color=INK, ms=9, mew=2)
        if found.interval:
            axes.hlines(row + 0.2, *found.interval, color=INK, lw=1.2)
    if hangs := sum(one.hang for one in measures.faults(setting, kind)):
        where = axes.get_yaxis_transform()
        axes.text(1, row, f"hangs: {hangs}", transform=where, ha="right", va="center", color=COLOURS["failed"])


def lost_time(comparison: Comparison, costs: dict[Setting, cost.Replicated], assumed: Assumptions) -> Picture:
    limits = {one: rate for one, own in costs.items() if 0 < (rate := cost.break_even(own, assumed)) < math.inf}
    shown = [assumed.failures_per_day, *limits.values()]
    rates = np.geomspace(min(shown) / 10, max(shown) * 10, 120).tolist()
    figure = Figure(figsize=(WIDTH, 3.6), layout="constrained")
    axes = figure.subplots()
    for setting, own in costs.items():
        look = _look(comparison, setting)
        axes.plot(rates, [100 * own.lost(rate) for rate in rates], color=look["color"], lw=1.4)
        even = [limits[setting]] if setting in limits else []
        axes.plot(even, [100 * own.lost(rate) for rate in even], ms=7, zorder=3, label=_label(setting), **look)
    label = f"checkpoints of {assumed.checkpoint_s:g} s at the best interval,\nrestarts of {assumed.restart_s:g} s"
    axes.plot(rates, [100 * cost.checkpoints_lost(rate, assumed) for rate in rates], "--", color=INK, label=label)
    axes.axvline(assumed.failures_per_day, color="#9aa5b1", lw=1, ls=":", label="the assumed rate")
    if limits:
        axes.plot([], [], "o", color="#9aa5b1", ms=7, mew=0, label="checkpoints win left of a marker")
    axes.set(xscale="log", xlim=(rates[0], rates[-1]), ylim=(0, None))
    axes.set(xlabel="failures per day", ylabel="training time lost, %")
    axes.xaxis.set_major_formatter(lambda value, _: f"{value:,.0f}" if value >= 1 else f"{value:g}")
    axes.grid(alpha=0.3, lw=0.5)
    figure.legend(loc="outside right upper", frameon=False, fontsize=8)
    says = "Each setting's line includes the cost of replication. Left of its marker, checkpoints lose less time."
    return Picture("Replication compared with checkpoints", says, svg(figure))
