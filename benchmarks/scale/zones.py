"""Simulates the loss of one of three zones during a rebalance (`tests.simulation.zones`)."""

from __future__ import annotations

from typing import Any

from tests.simulation.zones import run_zone_seed


def measure(quick: bool) -> dict[str, Any]:
    reports = [run_zone_seed(seed) for seed in range(2 if quick else 24)]
    return {
        "runs": len(reports),
        "zones_lost": sum(report.counts.get("zones lost", 0) for report in reports),
        "changes_of_members": sum(report.counts.get("changes of members", 0) for report in reports),
        "failures": {report.seed: report.failure for report in reports if report.failure},
    }
