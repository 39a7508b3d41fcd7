"""A functional test of `benchmarks.many_models`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]


def test_benchmark_reports_every_measurement(tmp_path: Path) -> None:
    """A run with 10 models and one failover reports a positive figure for each operation and under 10 MB per server."""
    out = tmp_path / "found.json"
    flags = ["--models", "10", "--failovers", "1", "--idle-s", "0.5", "--out", str(out)]
    result = subprocess.run(
        [sys.executable, "-m", "benchmarks.many_models", *flags], cwd=ROOT, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    report = json.loads(out.read_text())
    assert report["models"] == 10
    assert report["memory_mb_a_server"] < 10
    for figure in ("create_s", "list_s", "open_s", "open_after_failover_s", "restart_s", "delete_s", "status_bytes"):
        assert report[figure] > 0, figure
