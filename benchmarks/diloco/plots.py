"""Loss against exchanged bytes, as a PNG file; matplotlib comes with `make install-peers`.

.venv-peers/bin/python -m benchmarks.diloco.plots docs/benchmarks/diloco.json
"""

from __future__ import annotations

import argparse
import statistics
from pathlib import Path
from typing import Any

import matplotlib as mpl

mpl.use("Agg")
import matplotlib.pyplot as plt

from benchmarks.diloco.report import WAYS, load

WIDTH, HEIGHT, DPI = 7.0, 4.0, 120


def curve(part: dict[str, Any], way: str) -> tuple[list[float], list[float]]:
    """MB that a worker has pushed and received; the mean loss of all seeds."""
    first = part["rows"][0][way]
    a_step = (first["pushed_bytes"] + first["received_bytes"]) / part["workers"] / part["steps"] / 1e6
    steps = [step for step, _ in first["curve"]]
    losses = [statistics.fmean(row[way]["curve"][at][1] for row in part["rows"]) for at in range(len(steps))]
    return [step * a_step for step in steps], losses


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("result", type=Path, help="the JSON file; the plot is saved next to it as .png")
    path: Path = parser.parse_args().result
    part = (load(path) or {"parts": {}})["parts"].get("loss")
    if part is None:
        raise SystemExit(f"{path}: no result of the part loss")
    figure, axes = plt.subplots(figsize=(WIDTH, HEIGHT), dpi=DPI, layout="constrained")
    for way, said in WAYS.items():
        if way != "alone":
            axes.plot(*curve(part, way), marker="o", markersize=3, label=said)
    alone = statistics.fmean(row["alone"]["loss"] for row in part["rows"])
    axes.axhline(alone, color="grey", linestyle=":", label=WAYS["alone"])
    axes.set_xscale("log")
    axes.set(title="Four workers, 50 local steps a round", xlabel="MB exchanged by a worker", ylabel="held-out loss")
    axes.legend(fontsize="small")
    axes.grid(axis="y", alpha=0.3)
    figure.savefig(path.with_suffix(".png"), metadata={"Software": ""})
    print(path.with_suffix(".png"))


if __name__ == "__main__":
    main()
