"""Defines the cases and ratios of `python -m benchmarks.deployed`, and formats its result."""

from __future__ import annotations

from statistics import median
from typing import Any, NamedTuple

from benchmarks.common import markdown
from benchmarks.deployed.job import Case

ROWS, DENSE = Case(megabytes=0.5, rows=50_000), Case(megabytes=16, rows=0)
BASELINE, SUBNORMAL = "rows-3-baseline", "subnormal"
RELEASED = "498e8cbd"
CASES = {
    BASELINE: ROWS._replace(groups=3, tls=False),
    "rows-3": ROWS._replace(groups=3, tls=False),
    "rows-12": ROWS._replace(tls=False),
    "rows-12-tls": ROWS,
    "dense-3-tls": DENSE._replace(groups=3),
    "dense-3": DENSE._replace(groups=3, tls=False),
    "dense-12-tls": DENSE,
}
"""The cases in the order in which they run, which keeps the two sides of a ratio close together."""


class Ratio(NamedTuple):
    """The figure `keys[0]` of the case `cases[0]`, divided by the figure `keys[1]` of `cases[1]`."""

    what: str
    cases: tuple[str, str]
    keys: tuple[str, str] = ("step_ms", "step_ms")


RATIOS = {
    "groups": Ratio("Rows: twelve groups / three", ("rows-12", "rows-3")),
    "tls": Ratio("Dense, three groups: TLS / plain", ("dense-3-tls", "dense-3")),
    "both-rows": Ratio("Rows: twelve groups with TLS / three without", ("rows-12-tls", "rows-3")),
    "both-dense": Ratio("Dense: twelve groups with TLS / three without", ("dense-12-tls", "dense-3")),
    "cpu": Ratio(
        "Rows, three groups: servers' CPU time / that of {baseline}", ("rows-3", BASELINE), ("cpu_ms", "cpu_ms")
    ),
    "subnormal": Ratio("AdamW with dead units: step 1,300 / step 100", (SUBNORMAL, SUBNORMAL), ("late_ms", "early_ms")),
}


def ratios(result: dict[str, Any]) -> dict[str, list[float]]:
    """Return each measured ratio in each turn."""
    return {
        name: [above[keys[0]] / below[keys[1]] for above, below in zip(*map(result["runs"].get, cases), strict=True)]
        for name, (_, cases, keys) in RATIOS.items()
        if set(cases) <= set(result["runs"])
    }


def table(result: dict[str, Any]) -> str:
    rows = []
    for name, found in ratios(result).items():
        what, cases, keys = RATIOS[name]
        worst = max(run.get(f"{keys[0]}_worst", 0) for run in result["runs"][cases[0]])
        rows.append(
            (
                what.format(baseline=result["baseline"].replace(RELEASED, "release 0.7.0")),
                f"{median(found):.2f} ({max(found):.2f})",
                len(found),
                _ms(worst) if worst else None,
            )
        )
    head = ("Comparison", "Ratio (worst)", "Runs", "Worst step, ms")
    return markdown.sourced(markdown.grid(head, rows), result)


def _ms(value: float) -> str:
    return f"{value:,.0f}" if value >= 20 else f"{value:.2f}"
