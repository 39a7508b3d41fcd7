"""Computes the ratios and formats the tables of `benchmarks.commit`.

A ratio always compares clients of the same kind, which make one call per command.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, sourced

KIB, MIB = 1 << 10, 1 << 20
Result: TypeAlias = dict[str, Any]
Row: TypeAlias = dict[str, Any]


def unary_pairs(rows: Sequence[Row]) -> list[tuple[Row, Row]]:
    """Pair each unary row of paramserver with etcd's row for the same load."""
    etcd = {(row["bytes"], row["in_flight"]): row for row in rows if row["system"] == "etcd"}
    ours = (row for row in rows if (row["system"], row["mode"]) == ("paramserver", "unary"))
    return [(row, etcd[load]) for row in ours if (load := (row["bytes"], row["in_flight"])) in etcd]


def ratios(rows: Sequence[Row]) -> dict[str, float]:
    """Return paramserver's commits per second divided by etcd's, for each load."""
    return {
        f"unary_{ours['bytes']}b_{ours['in_flight']}_vs_etcd": round(ours["ops_per_s"] / etcd["ops_per_s"], 3)
        for ours, etcd in unary_pairs(rows)
        if etcd["ops_per_s"]
    }


def table(result: Result) -> str:
    head = ("System", "Client", "Bytes", "In flight", "Commits/s", "Median, ms", "p99, ms", "Ratio to etcd")
    etcd = {(ours["bytes"], ours["in_flight"]): other["ops_per_s"] for ours, other in unary_pairs(result["rows"])}
    rows = []
    for row in result["rows"]:
        other = etcd.get((row["bytes"], row["in_flight"]))
        comparable = (row["system"], row["mode"]) == ("paramserver", "unary")
        cells = [row[key] for key in ("system", "mode", "bytes", "in_flight", "ops_per_s", "p50_ms", "p99_ms")]
        rows.append([*cells, round(row["ops_per_s"] / other, 2) if comparable and other else None])
    lines = grid(head, rows)
    changes = [
        [what, *(result[name][key] for key in ("count", "median_ms", "worst_ms"))]
        for name, what in (("kills", "Leader killed"), ("transfers", "Planned transfer"))
        if name in result
    ]
    if changes:
        lines += ["", *grid(("Gap in commits", "Samples", "Median, ms", "Worst, ms"), changes)]
    if idle := result.get("idle"):
        lines += ["", f"{idle['groups']} idle groups use {idle['worst_percent']}% of a core on the busiest node."]
    return sourced(lines, result)
