"""The benchmark of many small models runs, and finds what it is asked for."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def test_it_measures_every_call_over_all_models(tmp_path: Path) -> None:
    out = tmp_path / "found.json"
    flags = ["--models", "10", "--failovers", "1", "--idle-s", "0.5", "--out", str(out)]
    ran = subprocess.run(
        [sys.executable, "-m", "benchmarks.many_models", *flags], cwd=ROOT, capture_output=True, text=True
    )
    assert ran.returncode == 0, ran.stderr
    found = json.loads(out.read_text())
    assert found["models"] == 10
    assert found["memory_mb_a_server"] < 10
    for figure in ("create_s", "list_s", "open_s", "open_after_failover_s", "restart_s", "delete_s", "status_bytes"):
        assert found[figure] > 0, figure
