"""The benchmark of recovery, backup and restore runs, and its result makes a table."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import recovery

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.mark.timeout(300)
def test_it_kills_backs_up_and_restores(tmp_path: Path) -> None:
    out = tmp_path / "found.json"
    flags = ["--model-mb", "2", "--kills", "1", "--steps", "1", "--out", str(out)]
    ran = subprocess.run(
        [sys.executable, "-m", "benchmarks.recovery", *flags], cwd=ROOT, capture_output=True, text=True
    )
    assert ran.returncode == 0, ran.stderr
    found = json.loads(out.read_text())
    assert (len(found["kills"]), found["backup_mb"]) == (1, 6)
    assert "Model: 2 MB" in recovery.table(found)
