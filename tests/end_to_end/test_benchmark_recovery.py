"""A functional test of the benchmark for recovery, backup and restore."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]


@pytest.mark.timeout(300)
def test_benchmark_measures_kill_backup_and_restore(tmp_path: Path) -> None:
    """A run with a 2 MB model reports one kill and a 6 MB backup."""
    out = tmp_path / "found.json"
    flags = ["--model-mb", "2", "--kills", "1", "--steps", "1", "--out", str(out)]
    result = subprocess.run(
        [sys.executable, "-m", "benchmarks.recovery", *flags], cwd=ROOT, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    report = json.loads(out.read_text())
    assert (len(report["kills"]), report["backup_mb"]) == (1, 6)
