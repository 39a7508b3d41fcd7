"""Turns the stored results into the tables of docs/benchmarks/recipe.md. It does not need PyTorch."""

from __future__ import annotations

from typing import Any

from benchmarks.common.markdown import grid, provenance

TITLES = {
    "agreement": "Losses compared with DDP",
    "recovery": "Killed workers and a killed leader",
    "rate": "A new learning rate every step",
    "clipping": "Clipping by the global norm",
    "goodput": "Useful steps per minute",
}


def _finding(name: str, row: dict[str, Any]) -> str:
    if name == "agreement":
        return f"The loss went from {row['first_loss']} to {row['last_loss']}; {row['clipped_steps']} steps clipped."
    if name == "recovery":
        return f"The final weights {'are bit-identical' if row['weights_identical'] else 'differ'}."
    if name == "goodput":
        return " ".join(
            f"{phase.capitalize()}: paramserver is {'slower' if one['ratio'] < 1 else 'not slower'}, at "
            f"{one['ratio']:.2f} times DDP's mean rate with its best interval ({one['interval']} steps)."
            for phase, one in row["comparison"].items()
        )
    ratios = f"The ratio of the median step times is {row['ratio']:.2f}, and of the means {row['ratio_of_means']:.2f}."
    if name == "clipping":
        return f"{ratios} The mean peak memory per server changes by {row['extra_mb_per_server']:+.0f} MB."
    return ratios


def _section(name: str, row: dict[str, Any] | None) -> list[str]:
    if row is None:
        return ["Not measured yet."]
    cells = [[what, one["samples"], one["median"], one["worst"]] for what, one in row["measurements"].items()]
    verdict = ("Met" if row["met"] else "Not met") + (" at the quick size" if row["quick"] else "")
    return [
        f"Requirement: {row['requirement']}. **{verdict}.**",
        _finding(name, row),
        "",
        *grid(["measurement", "samples", "median", "worst"], cells),
        "",
        f"- Workload: {row['workload']}.",
        *(f"- Settings, {side}: {text}." for side, text in row["settings"].items()),
        "",
        provenance(row),
    ]


def page(result: dict[str, Any]) -> str:
    sections = ([f"### {title}", "", *_section(name, result["rows"].get(name))] for name, title in TITLES.items())
    return "\n\n".join("\n".join(lines) for lines in sections)
