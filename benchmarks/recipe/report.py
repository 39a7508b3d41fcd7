"""Turns the stored results into the tables of docs/benchmarks/recipe.md. It does not need PyTorch."""

from __future__ import annotations

from typing import Any

from benchmarks.common.markdown import grid, source
from benchmarks.recipe import failures

TITLES = {
    "agreement": "Losses compared with DDP",
    "recovery": "Killed workers and a killed leader",
    "optimizers": "Optimizers on the workers compared with DDP",
    "optimizer_recovery": "Optimizers on the workers and an EMA through kills",
    "host_loss": "A lost host",
    "rate": "A new learning rate every step",
    "clipping": "Clipping by the global norm",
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
    if name in ("goodput", "hosts"):
        return " ".join(
            f"{phase.capitalize()}: paramserver's mean rate is {one['ratio']:.2f} times that of DDP at its best "
            f"checkpoint interval ({one['interval']} step{'s' * (one['interval'] > 1)}"
            f"{', calculated' * one.get('calculated', False)})."
            for phase, one in row["comparison"].items()
        ) + (_calculation(row["costs"]) if "costs" in row else "")
    ratios = f"The ratio of the median step times is {row['ratio']:.2f}, and of the means {row['ratio_of_means']:.2f}."
    if name == "clipping":
        return f"{ratios} The mean peak memory per server changes by {row['extra_mb_per_server']:+.0f} MB."
    return ratios


def _section(name: str, row: dict[str, Any] | None) -> list[str]:
    if row is None:
        return ["Not measured yet."]
    cells = [[what, one["samples"], one["median"], one["worst"]] for what, one in row["measurements"].items()]
    return [
        _finding(name, row),
        "",
        *grid(["Measurement", "Samples", "Median", "Worst"], cells),
        "",
        f"- Workload: {row['workload']}.",
        *(f"- Settings, {side}: {text}." for side, text in row["settings"].items()),
        "",
        source(row),
    ]


def page(result: dict[str, Any]) -> str:
    sections = ([f"### {title}", "", *_section(name, result["rows"].get(name))] for name, title in TITLES.items())
    return "\n\n".join("\n".join(lines) for lines in sections)
