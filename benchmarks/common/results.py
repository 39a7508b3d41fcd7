"""Reads stored benchmark results, and writes new ones to standard output and to a file."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]


def stored(name: str) -> Any:
    """Load the stored result with this name."""
    return json.loads((ROOT / f"benchmarks/results/{name}.json").read_text(encoding="utf-8"))


def write(result: dict[str, Any], out: str | None) -> None:
    print(json.dumps(result, indent=2), flush=True)
    if out is not None:
        save(result, out)


def save(result: dict[str, Any], out: str) -> None:
    path = Path(out)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(result, indent=2) + "\n")


def rounded(value: float) -> float:
    """Round to four significant digits."""
    return float(f"{value:.4g}")


def percentile(values: list[float], fraction: float) -> float | None:
    """Return the nearest-rank percentile, rounded to two decimals, or None if there are no values."""
    if not values:
        return None
    ordered = sorted(values)
    return round(ordered[min(len(ordered) - 1, int(fraction * len(ordered)))], 2)
