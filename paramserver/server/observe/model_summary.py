"""Merges the statuses of all nodes into the list of models on the monitoring page.

A value is None if no node reported it.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from paramserver.server.observe.history import INTERVALS, WINDOW_S
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.table_usage import totals

MODELS_MAX = 100
Summary = dict[str, Any]
Rates = list[float | None]


def summaries(statuses: Sequence[pb.NodeStatus]) -> list[Summary]:
    """Return a summary of each model. Models with workers come first, then those with recent steps, then the newest."""
    replicas: dict[int, list[pb.ModelProgress]] = {}
    for progress in (one for status in statuses for one in status.progress):
        replicas.setdefault(progress.model, []).append(progress)
    freshest = max((status for status in statuses if status.uses), key=_catalogue_index, default=pb.NodeStatus())
    uses = {use.model: use for use in freshest.uses}
    models = [_summary(replicas[model], uses.get(model)) for model in sorted(replicas)]
    tables = totals(state for status in statuses for state in status.groups)
    for one in models:
        one["tables"] = [asdict(table) for table in tables if table.model == one["model"]]
    return sorted(_with_runs(models, uses), key=lambda one: (not one["active"], not one["rates"], -one["model"]))[
        :MODELS_MAX
    ]


def _catalogue_index(status: pb.NodeStatus) -> int:
    return next((state.applied_index for state in status.groups if state.group == 0), 0)


def _summary(replicas: list[pb.ModelProgress], use: pb.ModelUse | None) -> Summary:
    first, steps = replicas[0], max(one.steps for one in replicas)
    mode = next((pb.Mode.Name(one.mode).lower() for one in replicas if one.mode), None)
    straggler = max(replicas, key=lambda one: one.late_seconds)
    # Estimate the time since the model's last step. Each replica reports how long ago it applied that step. A lagging
    # replica applied it late and reports too short a time, so use the longest time.
    timed = [one for one in replicas if one.steps == steps and one.HasField("idle_seconds")]
    witness = max(timed, key=lambda one: one.idle_seconds, default=None)
    recent = witness is not None and witness.stepped and witness.idle_seconds < WINDOW_S
    rates = [[None if math.isnan(rate) else rate for rate in one.step_rates] for one in replicas]
    published = mode == "published"
    return {
        "model": first.model,
        "name": first.name,
        "mode": mode,
        "ranks": first.ranks,
        "workers": None if use is None else use.workers,
        "parameters": None if published else first.parameters,
        "open": any(one.open for one in replicas),
        "steps": steps,
        "bytes": None if published else sum(one.transferred_bytes for one in replicas),
        "late_rank": straggler.late_rank,
        "late_s": straggler.late_seconds,
        "active": recent if use is None else use.workers > 0,
        "idle_s": None if witness is None else round(witness.idle_seconds, 1),
        "idle_exact": witness is not None and witness.stepped,
        "rates": _combined(rates, statistics.median_low) if recent else [],
        "fragments": 1,
        "versions": None if use is None else [{"version": one.version, "bytes": one.bytes} for one in use.versions],
    }


def _combined(series: Iterable[Rates], combine: Callable[[list[float]], float]) -> Rates:
    """Combine several series into one value per interval, ignoring the values that are None."""
    columns = zip(*(one for one in series if len(one) == INTERVALS), strict=True)
    known = ([rate for rate in column if rate is not None] for column in columns)
    return [float(f"{combine(rates):.4g}") if rates else None for rates in known]


def _with_runs(models: list[Summary], uses: Mapping[int, pb.ModelUse]) -> list[Summary]:
    """Merge the fragments of each DiLoCo run into one summary. Each fragment is stored as a separate model."""
    runs: dict[str, list[Summary]] = {}
    for one in models:
        runs.setdefault(uses.get(one["model"], pb.ModelUse()).run, []).append(one)
    return [*runs.pop("", ()), *(_run(name, fragments) for name, fragments in runs.items())]


def _run(name: str, fragments: list[Summary]) -> Summary:
    latest = min(fragments, key=lambda one: math.inf if one["idle_s"] is None else one["idle_s"])
    straggler = max(fragments, key=lambda one: one["late_s"])
    return {
        **fragments[0],
        "name": name,
        "fragments": len(fragments),
        "workers": max((one["workers"] for one in fragments if one["workers"] is not None), default=None),
        "parameters": sum(one["parameters"] for one in fragments),
        "open": all(one["open"] for one in fragments),
        "steps": min(one["steps"] for one in fragments),
        "bytes": sum(one["bytes"] for one in fragments),
        "late_rank": straggler["late_rank"],
        "late_s": straggler["late_s"],
        "active": any(one["active"] for one in fragments),
        "idle_s": latest["idle_s"],
        "idle_exact": latest["idle_exact"],
        "rates": _combined((one["rates"] for one in fragments), statistics.fmean),
    }
