"""Combines the parts of `benchmarks.diloco` into one result."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

from benchmarks.common.targets import Row

Part: TypeAlias = dict[str, Any]


def result(parts: Mapping[str, Part], quick: bool) -> Part:
    """The content of the JSON file. Its ratios do not depend on the machine."""
    ratios = {}
    if "loss" in parts:
        every_step, int8 = (
            mean(parts["loss"]["rows"], variant, "pushed_bytes") for variant in ("every_step", "rounds_int8")
        )
        ratios["diloco_bytes"] = round(every_step / int8, 1)
    if "thin" in parts:
        ratios["diloco_local_share"] = max(row["local_share"] for row in parts["thin"]["rows"])
    return {"benchmark": "diloco", "quick": quick, "parts": dict(sorted(parts.items())), "ratios": ratios}


def mean(rows: Iterable[Row], variant: str, key: str = "loss") -> float:
    return statistics.fmean(row[variant][key] for row in rows)
