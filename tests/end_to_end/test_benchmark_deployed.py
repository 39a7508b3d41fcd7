"""Functional tests of `benchmarks.deployed`."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks.deployed import long_job, report

ROOT = Path(__file__).parents[2]


def measured(module: str, flags: str, out: Path) -> Any:
    command = [sys.executable, "-m", module, *flags.split(), "--out", str(out)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(out.read_text())


def test_a_ratio_pairs_the_runs_of_one_turn() -> None:
    """The machine is twice as slow in the second turn, which must not affect that turn's ratio."""
    runs = {"rows-12": [(120, 130), (240, 900), (150, 160)], "rows-3": [(100, 100), (200, 200), (100, 100)]}
    result = {
        "runs": {name: [{"step_ms": a, "step_ms_worst": b} for a, b in own] for name, own in runs.items()},
        "baseline": "HEAD",
        "command": "command",
        "machine": {"cpu": "cpu", "cores": 2},
        "versions": {"paramserver": "1"},
    }
    assert report.ratios(result) == {"groups": [1.2, 1.2, 1.5]}
    assert "| Rows: twelve groups / three | 1.20 (1.50) | 3 | 900 |" in report.table(result)


@pytest.mark.long
def test_short_runs_report_the_chosen_ratios(tmp_path: Path) -> None:
    flags = "--only both-rows cpu subnormal --baseline HEAD --turns 1 --warm-up 1 --steps 2"
    result = measured("benchmarks.deployed", flags, tmp_path / "out.json")
    found = report.ratios(result)
    assert list(found) == ["both-rows", "cpu", "subnormal"]
    assert all(len(turns) == 1 and turns[0] > 0 for turns in found.values())
    assert "that of HEAD" in report.table(result)


@pytest.mark.long
def test_long_job_reports_every_figure_for_each_interval(tmp_path: Path) -> None:
    result = measured("benchmarks.deployed.long_job", "--minutes 0.1 --intervals 2", tmp_path / "out.json")
    first, last = result["series"]
    assert first["steps"] < last["steps"]
    assert all(last[key] > 0 for key in long_job.COLUMNS), last
    assert long_job.table(result).count("\n|") == 3
