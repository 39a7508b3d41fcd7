"""Draws the charts of a chaos report as SVG documents.

The same result always gives the same bytes, because the SVG has no date and its ids use a fixed salt. Labels are plain
text: `$` does not start a formula, and control characters are escaped. This module needs matplotlib, so import it only
when charts are drawn.
"""

from __future__ import annotations

import io
import math
from collections.abc import Iterable, Sequence
from itertools import pairwise
from statistics import median
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure

from paramserver.lab.chaos.reader_impact import POINT_MS
from paramserver.lab.chaos.report.look import COLOURS, FINE, INVALID, colour_of, outcome
from paramserver.lab.chaos.report.page import Picture
from paramserver.lab.chaos.result import ChaosResult, FaultResult, WorkerTimeline
from paramserver.text import escape

WIDTH = 13.0
A_PANEL_MAX = 10
PANELS_MAX = 24
NAMED_MAX = 14
"""A panel with more faults than this labels them by number only."""
BINS_A_PANEL = 240
BIN_MS_MIN = 250
LOAD_COLOURS = ("#1b7f5c", "#8c5bb5", "#3b4552", "#c06014")
READS_COLOUR = "#9aa5b1"
STALL_MS_MIN = 1.0
"""Shorter stalls are drawn at this value, because the axis is logarithmic."""
SETTINGS: Any = {
    "svg.fonttype": "none",
    "svg.hashsalt": "paramserver",
    "font.family": "sans-serif",
    "font.sans-serif": ["Helvetica", "Arial", "DejaVu Sans"],
    "font.size": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "text.parse_math": False,
}


def drawn(result: ChaosResult) -> tuple[Picture, ...]:
    with mpl.rc_context(SETTINGS):
        found = [timeline(result)] if result.timeline.workers else []
        if result.timeline.readers:
            found.append(readers(result))
        if any(one.stall_ms is not None for one in result.faults):
            found.append(stalls(result))
    return tuple(found)


# --- throughput over time


def timeline(result: ChaosResult) -> Picture:
    begin_s, end_s = span_s(result)
    count = min(PANELS_MAX, max(1, round(len(result.faults) / A_PANEL_MAX)))
    panel_s = max(1, math.ceil((end_s - begin_s) / count))
    bin_ms = max(BIN_MS_MIN, result.timeline.bin_ms, panel_s * 1000 // BINS_A_PANEL)
    rates = throughput(result.timeline.workers, bin_ms)
    top = 1.08 * max((rate for points in rates.values() for _, rate in points), default=1.0)
    figure = Figure(figsize=(WIDTH, 1.95 * count + 0.5), layout="constrained")
    rows = figure.subplots(count, 1, squeeze=False)[:, 0]
    for number, axes in enumerate(rows):
        low, high = begin_s + number * panel_s, begin_s + (number + 1) * panel_s
        _faults(axes, list(enumerate(result.faults, start=1)), low, high)
        for (load, points), colour in zip(rates.items(), LOAD_COLOURS, strict=False):
            inside = [(at, rate) for at, rate in points if low - 1 <= at <= high + 1]
            axes.step(
                [at for at, _ in inside],
                [rate for _, rate in inside],
                where="post",
                color=colour,
                lw=1,
                label=escape(load),
            )
        reads = [at / 1000 for at in result.timeline.reads_ms if low <= at / 1000 < high]
        label = "linearizable reads" if result.timeline.reads_ms else None
        # An empty line that is not clipped would break the layout of the panels.
        axes.plot(reads, [0.0] * len(reads), "|", color=READS_COLOUR, ms=5, label=label, clip_on=not reads)
        errors = [at / 1000 for one in result.timeline.workers for at in one.errors_ms if low <= at / 1000 < high]
        axes.plot(errors, [top * 0.04] * len(errors), "x", color=COLOURS["failed"], ms=4, label="a client's exception")
        axes.set(xlim=(low, high), ylim=(0, top), ylabel="steps/s")
        axes.grid(axis="y", alpha=0.25, lw=0.5)
    rows[-1].set_xlabel("seconds since the run began")
    handles, labels = rows[0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside upper right", ncols=len(labels), frameon=False, fontsize=8)
    says = (
        "Steps per second of each workload. Dark shading marks an active fault, and light shading the recovery "
        "after it, until the replicas have caught up and the stall has ended. "
        "Each step is spread evenly over the time that it took, so a line drops only where steps take longer, or "
        "where the benchmark stops its workload. The numbers refer to the table below. "
        f"Blue: fine, yellow: invalid, red: a check failed. Rates are averaged over {bin_ms:g} ms."
    )
    return Picture("Throughput and faults over time", says, svg(figure))


def recovered_ms(fault: FaultResult) -> float:
    return max(fault.healed_ms, fault.stalled_until_ms or 0.0)


def span_s(result: ChaosResult) -> tuple[float, float]:
    times: list[float] = [at for one in result.timeline.workers for at in (*one.steps_ms[:1], *one.steps_ms[-1:])]
    times += [limit for one in result.faults for limit in (one.start_ms, recovered_ms(one))]
    return (math.floor(min(times) / 1000), math.ceil(max(times) / 1000)) if times else (0, 1)


def throughput(workers: Iterable[WorkerTimeline], bin_ms: int) -> dict[str, list[tuple[float, float]]]:
    """Return (seconds, steps per second) points for each workload, averaged over its ranks.

    The points are sorted by time. A step counts evenly over the time since its rank's previous step, so steps that are
    longer than a bin leave no gaps. A stage ends with the rate 0.
    """
    found: dict[str, dict[int, float]] = {}
    ranks: dict[tuple[str, str], set[int]] = {}
    for one in workers:
        ranks.setdefault((one.stage, one.load), set()).add(one.rank)
    for one in workers:
        if len(one.steps_ms) < 2:
            continue
        bins = found.setdefault(one.load, {})
        for at in range(one.steps_ms[0] // bin_ms, one.steps_ms[-1] // bin_ms + 2):
            bins.setdefault(at, 0.0)
        share = 1000 / bin_ms / len(ranks[one.stage, one.load])
        for begin, end in pairwise(one.steps_ms):
            for at in range(begin // bin_ms, end // bin_ms + 1):
                inside = min(end, (at + 1) * bin_ms) - max(begin, at * bin_ms)
                bins[at] += share * (inside / (end - begin) if end > begin else 1)
    return {load: [(at * bin_ms / 1000, rate) for at, rate in sorted(bins.items())] for load, bins in found.items()}


def _faults(
    axes: Any, faults: Sequence[tuple[int, FaultResult]], low: float, high: float, *, labelled: bool = True
) -> None:
    inside = [(at, one) for at, one in faults if one.start_ms / 1000 < high and recovered_ms(one) / 1000 >= low]
    begun = [(at, one) for at, one in inside if low <= one.start_ms / 1000 < high]
    for at, one in inside:
        colour = colour_of(one)
        axes.axvspan(one.start_ms / 1000, one.end_ms / 1000, color=colour, alpha=0.28, lw=0)
        axes.axvspan(one.end_ms / 1000, recovered_ms(one) / 1000, color=colour, alpha=0.13, lw=0)
        if (at, one) in begun:
            axes.axvline(one.start_ms / 1000, color=colour, lw=0.8)
    for turn, (at, one) in enumerate(begun if labelled else ()):
        name = f"{at} {escape(one.kind)}" if len(begun) <= NAMED_MAX else str(at)
        # Alternate the labels between two heights, so that neighbours do not overlap.
        height = 1.01 if turn % 2 == 0 or len(begun) <= 4 else 1.11
        axes.text(
            one.start_ms / 1000, height, name, transform=axes.get_xaxis_transform(), fontsize=7, color=colour_of(one),
            ha="left", va="bottom", clip_on=False,
        )  # fmt: skip


# --- readers


def readers(result: ChaosResult) -> Picture:
    points, (begin_s, end_s) = result.timeline.readers, span_s(result)
    times = [one.at_ms / 1000 for one in points]
    figure = Figure(figsize=(WIDTH, 5.2), layout="constrained")
    failed, latency, staleness = figure.subplots(3, 1, sharex=True)
    failures = [one for one in points if one.failed]
    failed.vlines([one.at_ms / 1000 for one in failures], 0, [one.failed for one in failures], COLOURS["failed"])
    failed.set(ylabel="failed calls", ylim=(0, 1.1 * max(1, *(one.failed for one in points))))
    failed.yaxis.get_major_locator().set_params(integer=True)
    latency.plot(times, [one.latency_ms for one in points], ".", color=LOAD_COLOURS[0], ms=3)
    latency.set(ylabel="latency, ms", ylim=(0, None))
    if timeout_ms := result.loads.get("readers", {}).get("timeout_ms"):
        latency.axhline(timeout_ms, color=READS_COLOUR, lw=0.8, ls="--")
    staleness.plot(times, [one.staleness_ms for one in points], ".", color=LOAD_COLOURS[1], ms=3, clip_on=False)
    staleness.set(ylabel="staleness, ms", ylim=(0, None), xlim=(begin_s, end_s), xlabel="seconds since the run began")
    for axes in failed, latency, staleness:
        _faults(axes, list(enumerate(result.faults, start=1)), begin_s, end_s, labelled=axes is failed)
        axes.grid(axis="y", alpha=0.25, lw=0.5)
    says = (
        f"The failed calls of all readers, and their worst latency and staleness, per {POINT_MS} ms. The dashed line "
        "is their timeout. Staleness is the time for which a step that a lookup lacked had been acknowledged."
    )
    return Picture("Readers over time", says, svg(figure))


# --- stalls


def stalls(result: ChaosResult) -> Picture:
    kinds: dict[str, list[FaultResult]] = {}
    for one in result.faults:
        if one.stall_ms is not None:
            kinds.setdefault(one.kind, []).append(one)
    ordered = sorted(kinds, key=lambda kind: median([_shown(one) for one in kinds[kind] if one.valid] or [math.inf]))
    figure = Figure(figsize=(WIDTH, 0.34 * len(ordered) + 1.3), layout="constrained")
    axes = figure.subplots()
    for row, kind in enumerate(reversed(ordered)):
        valid = [_shown(one) for one in kinds[kind] if one.valid]
        if len(valid) >= 5:
            axes.boxplot(
                valid, positions=[row], orientation="horizontal", widths=0.6, showfliers=False, manage_ticks=False,
                whis=(0, 100), medianprops={"color": "#1d2430", "lw": 1.5}, boxprops={"color": "#9aa5b1"},
                whiskerprops={"color": "#9aa5b1"}, capprops={"color": "#9aa5b1"},
            )  # fmt: skip
        elif len(valid) > 1:
            axes.plot([median(valid)] * 2, [row - 0.3, row + 0.3], color="#1d2430", lw=1.5)
        for turn, one in enumerate(kinds[kind]):
            spread = ((turn * 7) % 11 / 10 - 0.5) * 0.36  # Spread the dots deterministically.
            axes.plot(_shown(one), row + spread, "o", color=colour_of(one), ms=6, alpha=0.7, mew=0)
    for what in (FINE, INVALID, "failed"):
        some = [one for one in result.faults if colour_of(one) == COLOURS[what]]
        if some:
            said = what if what != "failed" else "failed: " + "; ".join(sorted({outcome(one) for one in some}))
            axes.plot([], [], "o", color=COLOURS[what], ms=6, mew=0, label=said)
    axes.set_xscale("log")
    axes.xaxis.set_major_formatter(lambda value, _: f"{value:,.0f}")
    axes.set_yticks(range(len(ordered)), [f"{escape(kind)} ({len(kinds[kind])})" for kind in reversed(ordered)])
    axes.set(xlim=(STALL_MS_MIN * 0.9, None), ylim=(-0.7, len(ordered) - 0.3), xlabel="stall, ms")
    axes.grid(axis="x", alpha=0.3, lw=0.5)
    figure.legend(loc="outside upper right", ncols=3, fontsize=8, frameon=False)
    says = (
        "The longest time between two completed steps of a worker while a fault was active, minus the median step "
        "time. Each dot is one fault. Boxes show the quartiles and the median, and whiskers show the full range. "
        f"Stalls below {STALL_MS_MIN:g} ms are drawn at that value."
    )
    return Picture("How long training stalled", says, svg(figure))


def _shown(fault: FaultResult) -> float:
    return max(STALL_MS_MIN, fault.stall_ms or 0.0)


def svg(figure: Figure) -> bytes:
    out = io.BytesIO()
    figure.savefig(out, format="svg", metadata={"Date": None, "Creator": None})
    return out.getvalue()
