"""A short run of `benchmarks.steps`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.steps import report


@pytest.mark.long
def test_a_short_run_checks_its_weights_and_reports_each_transport(tmp_path):
    points = ["dense:2:64", "tls:1:4", "grpc:2:1024"]
    flags = ["--turns", "1", "--seconds", "0.1", "--out", str(tmp_path / "out.json"), "--points", *points]
    command = [sys.executable, "-m", "benchmarks.steps", "disk", *flags]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    measured = json.loads((tmp_path / "out.json").read_text())["points"]
    assert list(measured) == points
    assert [list(systems) for systems in measured.values()] == [["ours", "disk"], ["ours"], ["ours"]]
    assert all(f"| {report.label(point)} |" in done.stdout for point in points)
