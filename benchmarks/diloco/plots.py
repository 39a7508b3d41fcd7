"""Plot the loss against the exchanged bytes as a PNG file.

    .venv-peers/bin/python -m benchmarks.diloco.plots docs/benchmarks/diloco.json

Needs matplotlib, which `make install-peers` installs.
"""

from __future__ import annotations

import argparse
import statistics
from pathlib import Path
from typing import Any

import matplotlib as mpl

mpl.use("Agg")
import matplotlib.pyplot as plt

from benchmarks.diloco.report import VARIANTS, load

WIDTH, HEIGHT, DPI = 7.0, 4.0, 120


def curve(part: dict[str, Any], variant: str) -> tuple[list[float], list[float]]:
    """Return the MB that one worker has exchanged at each point of the curve, and the mean loss over all seeds."""
    first = part["rows"][0][variant]
    mb_per_step = (first["pushed_bytes"] + first["received_bytes"]) / part["workers"] / part["steps"] / 1e6
    steps = [step for step, _ in first["curve"]]
    losses = [statistics.fmean(row[variant]["curve"][at][1] for row in part["rows"]) for at in range(len(steps))]
    return [step * mb_per_step for step in steps], losses


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("result", type=Path, help="the JSON file; the plot is saved next to it as .png")
    path: Path = parser.parse_args().result
    part = (load(path) or {"parts": {}})["parts"].get("loss")
    if part is None:
        raise SystemExit(f"{path}: the file has no result for the part `loss`")
    figure, axes = plt.subplots(figsize=(WIDTH, HEIGHT), dpi=DPI, layout="constrained")
    for variant, label in VARIANTS.items():
        if variant != "alone":
            axes.plot(*curve(part, variant), marker="o", markersize=3, label=label)
    alone = statistics.fmean(row["alone"]["loss"] for row in part["rows"])
    axes.axhline(alone, color="grey", linestyle=":", label=VARIANTS["alone"])
    axes.set_xscale("log")
    axes.set(title="Four workers, 50 local steps per round", xlabel="MB exchanged by a worker", ylabel="held-out loss")
    axes.legend(fontsize="small")
    axes.grid(axis="y", alpha=0.3)
    figure.savefig(path.with_suffix(".png"), metadata={"Software": ""})
    print(path.with_suffix(".png"))


if __name__ == "__main__":
    main()
