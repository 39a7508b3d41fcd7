"""Compares Raft and Paxos with three and five replicas, and rewrites the tables and charts of docs/compare.md.

    python -m benchmarks.faults.compare             about five minutes; use an idle machine
    python -m benchmarks.faults.compare --redraw    only rewrite the page, from the stored result

The complete report remains in build/compare.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
from dataclasses import replace

from benchmarks.common.markdown import grid, sourced
from benchmarks.common.results import ROOT, stored
from paramserver.lab.chaos.compare import tables
from paramserver.lab.chaos.compare.cost import Assumptions
from paramserver.lab.chaos.compare.settings import Comparison, grouped
from paramserver.lab.chaos.result import BIN_MS, Timeline, from_json, to_json

RESULT, OUT = "faults_compared", "build/compare"
COMMAND = (
    "paramserver chaos compare --protocol raft,paxos --replicas 3,5 --rounds 6 "
    f"--plan benchmarks/faults/compare_plan.toml --out {OUT}"
)
ASSUMED = Assumptions(failures_per_day=1, checkpoint_s=5, restart_s=60)


def measure() -> None:
    shutil.rmtree(ROOT / OUT, ignore_errors=True)
    subprocess.run([sys.executable, "-m", *COMMAND.split()], cwd=ROOT, check=True)


def store() -> None:
    """Store the results of the runs without their timelines."""
    runs = [from_json(json.loads(file.read_text())) for file in (ROOT / OUT).glob("*/chaos.json")]
    empty = Timeline(bin_ms=BIN_MS, workers=(), reads_ms=(), marks=())
    lines = [json.dumps(to_json(replace(one, timeline=empty))) for one in sorted(runs, key=lambda one: one.begun)]
    (ROOT / f"benchmarks/results/{RESULT}.json").write_text("[\n" + ",\n".join(lines) + "\n]\n")


def compared() -> Comparison:
    return grouped({str(number): from_json(one) for number, one in enumerate(stored(RESULT))})


def _grid(table: tables.Table) -> list[str]:
    rows = [row if row[1:] else [f"**{row[0]}**", *[""] * (len(table.head) - 1)] for row in table.rows]
    return [f"{table.title}:", "", *grid(table.head, rows)]


def stalls() -> str:
    comparison = compared()
    runs = [run for one in comparison.settings for run in one.runs.values()]
    passed = f"{sum(one.passed for one in runs)} of {len(runs)} runs passed all checks."
    lines = [*_grid(tables.stalls(comparison)), "", *_grid(tables.differences(comparison)), "", passed]
    return sourced(lines, stored(RESULT)[0])


def costs() -> str:
    comparison = compared()
    return "\n".join([*_grid(tables.steps(comparison)), "", *_grid(tables.costs(comparison, ASSUMED))])


def main() -> None:
    from paramserver.lab.chaos.report.comparison_pictures import drawn

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--redraw", action="store_true", help="do not measure")
    if not parser.parse_args().redraw:
        measure()
        store()
    for name, picture in drawn(compared(), ASSUMED).items():
        (ROOT / f"docs/compare-{name}").write_bytes(picture.svg)
    subprocess.run([sys.executable, "-m", "tools.tables", "write"], cwd=ROOT, check=True)


if __name__ == "__main__":
    main()
