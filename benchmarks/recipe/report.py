"""Turns the stored results into the tables of docs/benchmarks/recipe.md. It does not need PyTorch."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

from benchmarks.common.markdown import grid, source
from benchmarks.recipe import failures

TITLES = {
    "agreement": "Losses compared with DDP",
    "recovery": "Killed workers and a killed leader",
    "optimizers": "Optimizers on the workers compared with DDP",
    "optimizer_recovery": "Optimizers on the workers and an EMA through kills",
    "host_loss": "A lost host",
    "goodput": "Useful steps per minute",
    "hosts": "Useful steps per minute on four hosts",
}


def _calculation(costs: dict[str, failures.Costs]) -> str:
    ours, ddp = costs["paramserver"], costs["DDP"]
    return (
        f"\n\nA step takes {ours['step_s']:.3g} s and a kill costs {ours['restart_s']:.2g} s. With DDP, a step takes "
        f"{ddp['step_s']:.3g} s, a checkpoint {ddp['save_s']:.2g} s, and a kill costs {ddp['restart_s']:.2g} s plus "
        f"the repeated steps. Calculated from these, {failures.break_even_words(costs)}."
    )


def _finding(name: str, row: dict[str, Any]) -> str:
    if name == "agreement":
        return f"The loss went from {row['first_loss']} to {row['last_loss']}; {row['clipped_steps']} steps clipped."
    if name == "optimizers":
        return f"{row['identical']} of {len(row['measurements'])} optimizers end with weights bit-identical to DDP's."
    if name == "optimizer_recovery":
        return f"The final weights and their average {'are bit-identical' if row['weights_identical'] else 'differ'}."
    if name in ("recovery", "host_loss"):
        return f"The final weights {'are bit-identical' if row['weights_identical'] else 'differ'}."
    return " ".join(
        f"{phase.capitalize()}: paramserver's mean rate is {one['ratio']:.2f} times that of DDP at its best "
        f"checkpoint interval ({one['interval']} step{'s' * (one['interval'] > 1)}"
        f"{', calculated' * one.get('calculated', False)})."
        for phase, one in row["comparison"].items()
    ) + (_calculation(row["costs"]) if "costs" in row else "")


def _link(name: str) -> str:
    return f"[`{name}`](#{TITLES[name].lower().replace(' ', '-')})"


def _table(measurements: dict[str, Any]) -> list[str]:
    """Return a row's table. If several labels differ only in their last clause, the rest becomes the heading."""
    beginnings = {label.rpartition(", ")[0] for label in measurements}
    shared = beginnings.pop() if len(beginnings) == 1 and len(measurements) > 1 else ""
    cells = [
        [label.removeprefix(f"{shared}, "), one["samples"], one["median"], one["worst"]]
        for label, one in measurements.items()
    ]
    return grid([shared or "Measurement", "Samples", "Median", "Worst"], cells)


def _workload(name: str, rows: dict[str, Any]) -> str:
    """Describe a workload in full, or by its differences from an earlier one if they share most of their clauses."""
    clauses = rows[name]["workload"].split("; ")
    descriptions: list[str] = [rows[name]["workload"]]
    for earlier in itertools.takewhile(lambda other: other != name, rows):
        known = rows[earlier]["workload"].split("; ")
        changed = [clause for clause in clauses if clause not in known]
        # A list of differences cannot show that a clause of the earlier workload is absent.
        if len(known) <= len(clauses) and 0 < len(changed) < len(clauses) / 2:
            descriptions.append(f"as in {_link(earlier)}, with these changes: {'; '.join(changed)}")
    return min(descriptions, key=len)


def _settings(row: dict[str, Any], standard: dict[str, str]) -> Iterator[str]:
    """Yield a line for each side whose settings are not just the standard ones."""
    for side, text in row["settings"].items():
        if text not in standard.values():
            for common in standard.values():
                text = text.replace(f"{common};", "standard;")
            if standard.get("paramserver") in row["settings"].values():
                text = text.replace("the same;", "standard;")
            yield f"- Settings, {side}: {text}."


def _section(name: str, rows: dict[str, Any], standard: dict[str, str]) -> str:
    if name not in rows:
        return "Not measured yet."
    row, measurements = rows[name], rows[name]["measurements"]
    method = [f"- Workload: {_workload(name, rows)}.", *_settings(row, standard)]
    if any(one["worst"] for one in measurements.values()):
        return "\n".join([_finding(name, row), "", *_table(measurements), "", *method])
    count = sum(one["samples"] for one in measurements.values())
    return "\n".join([f"{_finding(name, row)} All {count:,} compared losses are equal.", "", *method])


def _sources(rows: dict[str, Any]) -> str:
    """List each distinct source once, with the rows that it produced."""
    links: dict[str, list[str]] = {}
    for name, row in rows.items():
        links.setdefault(source(row), []).append(_link(name))
    return "\n".join(f"- {', '.join(names)}: {line.removeprefix('Source: ')}" for line, names in links.items())


def page(result: dict[str, Any]) -> str:
    """Return all results. The settings of the row `agreement` are the standard, which is stated only once."""
    rows = {name: result["rows"][name] for name in TITLES if name in result["rows"]}
    standard = rows["agreement"]["settings"] if "agreement" in rows else {}
    parts = []
    if standard:
        parts.append("These standard settings apply unless a result lists others:")
        parts.append("\n".join(f"- {side}: {text}." for side, text in standard.items()))
    for name, title in TITLES.items():
        parts += [f"### {title}", _section(name, rows, standard)]
    return "\n\n".join([*parts, "### Sources", _sources(rows)])
