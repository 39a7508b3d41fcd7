"""A short run of `benchmarks.clients`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.clients import report
from benchmarks.clients.workload import OF_PEERS, WITH_TORCH, WORKLOADS


@pytest.mark.long
def test_a_short_run_reports_every_workload(tmp_path: Path) -> None:
    flags = ["--turns", "1", "--seconds", "0.2", "--out", str(tmp_path / "out.json")]
    points = [f"{name}:3" for name in WORKLOADS if name not in WITH_TORCH]
    command = [sys.executable, "-m", "benchmarks.clients", *flags, "--points", *points]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    result = json.loads((tmp_path / "out.json").read_text())
    assert all(own["ours"][0]["operations"] >= 3 for own in result["points"].values())
    assert report.table(result).count("| floor |") == len(OF_PEERS)
