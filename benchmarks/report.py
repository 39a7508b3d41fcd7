"""Formats the stored results of benchmarks that have no report module, for `python -m tools.tables write`."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, sourced

Result: TypeAlias = dict[str, Any]


def _spread(values: Sequence[float]) -> str:
    return f"{median(values):,.0f} ({max(values):,.0f})"


def publish(result: Result) -> str:
    parts, figures = result["parts"], {one["name"]: one["value"] for one in result["figures"]}
    times: dict[str, dict[str, list[float]]] = {}
    for row in parts["speed"]["rounds"]:
        times.setdefault(row["system"], {}).setdefault(row["order"], []).append(row["read_ms"])
    names = {"ours": "paramserver", "redis": "Redis", "folder": "Shared directory"}
    head = (f"Median (worst) of {len(times['ours']['step'])}, ms", "After one optimizer step", "All weights new")
    rows = ([names[name], _spread(one["step"]), _spread(one["renewed"])] for name, one in times.items())
    crowd, faulty = parts["crowd"], parts["faults"]
    delta = (
        f"- The delta of one optimizer step is {figures['smaller']} times smaller than the weights. A reader applies "
        f"and verifies it in {figures['applied_ms']:.0f} ms."
    )
    joining = (
        f"- While 64 readers join, the median publish takes {figures['crowded']:.1f} times as long (worst: "
        f"{max(crowd['meanwhile_ms']):,.0f} ms), or {figures['crowded_apart']:.1f} times if the readers have their own "
        f"core. {figures['unserved']:.0f} readers failed."
    )
    kills = (
        f"- During {sum(faulty['killed'].values())} kills of leaders, readers and the trainer, {faulty['reads']:,} "
        f"reads returned {faulty['mixed']} unpublished versions, went back {faulty['back']} times, and missed "
        f"{faulty['lost']} acknowledged versions."
    )
    return sourced([*grid(head, rows), "", delta, joining, kills], result)


def codecs(result: Result) -> str:
    """Return the table of codec sizes and losses. `benchmarks.kernels` reports the encoding times."""
    head = ("Codec", "Bytes of a 1 MiB block", "Mean held-out loss", "Range")
    rows = [
        (
            *(row[key] for key in ("codec", "bytes", "mean_loss")),
            f"{min(row['losses'])} to {max(row['losses'])}",
            row.get("mean_loss_as_log_codec"),
        )
        for row in result["rows"]
    ]
    return sourced(grid((*head, "Mean as `log_codec`"), rows), result)
