"""Compare results with the baseline, and report each ratio that fell by more than 20%.

    python -m benchmarks.check docs/benchmarks/push_pull-figures.json [more results]
    python -m benchmarks.check --write docs/benchmarks/*.json     # store these results as the new baseline

`benchmarks/baseline.json` stores ratios, because they depend less on the machine than absolute figures do. Lower is
better for ratios whose names start with `time_`, `memory_` or `cpu_`, so the check applies to their inverse.

Exits with 1 if a ratio fell, and with 2 if there was nothing to compare. A baseline ratio that is missing from the
results is reported, but counts as a failure only with `--all`. Results of `--quick` runs are rejected.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

BASELINE = Path(__file__).with_name("baseline.json")
FALL_MAX = 0.2
LESS_IS_BETTER = ("time_", "memory_", "cpu_")
FELL, NOTHING = 1, 2


@dataclass(frozen=True, slots=True)
class Change:
    """One ratio's value in the baseline and in the new results."""

    name: str
    before: float
    now: float

    @property
    def share(self) -> float:
        """The performance relative to the baseline. 0.7 means 30% worse, whether higher or lower is better."""
        better, worse = (self.before, self.now) if less_is_better(self.name) else (self.now, self.before)
        return better / worse if worse > 0 else float("inf")

    @property
    def fell(self) -> bool:
        return not self.share >= 1 - FALL_MAX  # NaN counts as a regression.

    def __str__(self) -> str:
        verdict = "FELL" if self.fell else "ok"
        return f"{verdict:4}  {self.name}: {self.before:g} -> {self.now:g} ({self.share - 1:+.0%})"


def less_is_better(name: str) -> bool:
    return name.startswith(LESS_IS_BETTER)


def changes(baseline: Mapping[str, float], measured: Mapping[str, float]) -> tuple[list[Change], list[str]]:
    """Return the changes of the measured ratios, and the names of the baseline ratios that were not measured."""
    both = [Change(name, before, measured[name]) for name, before in baseline.items() if name in measured]
    return both, [name for name in baseline if name not in measured]


def read(paths: Sequence[Path]) -> dict[str, float]:
    """Return the ratios in all result files. Exits with the file's name if a file is invalid."""
    found: dict[str, float] = {}
    for path in paths:
        try:
            result = json.loads(path.read_text())
            values = result["ratios"]
            found |= {str(name): float(value) for name, value in values.items()}
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise SystemExit(f"{path}: expected a benchmark's JSON with `ratios` ({error!r})") from None
        if result.get("quick"):
            raise SystemExit(f"{path}: this is the result of a --quick run, which is too short to compare")
    return found


def write(baseline: Path, paths: Sequence[Path], measured: Mapping[str, float]) -> None:
    """Update the baseline with the measured ratios, and keep its other ratios."""
    known: dict[str, Any] = json.loads(baseline.read_text()) if baseline.exists() else {}
    ratios = {**known.get("ratios", {}), **measured}
    first = json.loads(paths[0].read_text())
    text = {"machine": first.get("machine"), "ratios": dict(sorted(ratios.items()))}
    baseline.write_text(json.dumps(text, indent=2) + "\n")


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path, nargs="+")
    parser.add_argument("--baseline", type=Path, default=BASELINE)
    parser.add_argument("--all", action="store_true", help="fail if a baseline ratio was not measured")
    parser.add_argument("--write", action="store_true", help="store these results as the baseline")
    options = parser.parse_args(arguments)
    measured = read(options.results)
    if options.write:
        write(options.baseline, options.results, measured)
        print(f"{options.baseline}: {len(measured)} ratios")
        return 0
    compared, missing = changes(read([options.baseline]), measured)
    for change in compared:
        print(change)
    for name in missing:
        print(f"not measured: {name}")
    if any(change.fell for change in compared) or (options.all and missing):
        return FELL
    if not compared:
        print("nothing to compare: no ratio of the baseline is in these results", file=sys.stderr)
        return NOTHING
    return 0


if __name__ == "__main__":
    sys.exit(main())
